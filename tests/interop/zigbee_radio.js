// Loaded before zigbee2mqtt, in place of its USB stick: every frame is taken, and its command is printed.
const {Adapter} = require("zigbee-herdsman/dist/adapter");

class Radio extends Adapter {
  async start() { return "resumed"; }
  async stop() {}
  async permitJoin() {}
  async supportsBackup() { return false; }
  async getCoordinatorIEEE() { return "0x0000000000000001"; }
  async getCoordinatorVersion() { return {type: "none", meta: {}}; }
  async getNetworkParameters() { return {panID: 1, extendedPanID: "0x0000000000000001", channel: 11, nwkUpdateID: 0}; }
  async sendZclFrameToAll() {}
  async sendZclFrameToEndpoint(address, _network, _endpoint, frame) { console.log("radio:", address, frame.command.name); }
}

Adapter.create = async (...options) => new Radio(...options);
