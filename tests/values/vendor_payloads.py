"""Messages in the forms that the vendors' manuals describe, with made-up contents.

Each function takes the message's number and its time in ms. Whatever may change while the sensor stays does change:
in turns, in each message, or once after the sixth.
"""

import uuid
from datetime import UTC, datetime

EUI = "a84041000181c061"
APPLICATION = "17c82e96-be03-4f38-aef3-f83d48582d97"
SHELLY = "shellyplus1pm-a8032abe54dc"


def iso(time_ms):
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec="milliseconds")


def local(time_ms):
    """Two hours east of UTC, without a zone."""
    return iso(time_ms + 7_200_000)[:19]


def fresh(number):
    return str(uuid.uuid5(uuid.NAMESPACE_OID, str(number)))


def gateway(number):
    return f"0016c001f153a14{number % 2}"


def chirpstack(number, time_ms):
    later = number > 5
    return {
        "deduplicationId": fresh(number),
        "time": iso(time_ms),
        "deviceInfo": {
            "tenantId": fresh("tenant"),
            "tenantName": "Farm",
            "applicationId": APPLICATION,
            "applicationName": "Orchard",
            "deviceProfileId": fresh(later),
            "deviceProfileName": f"LHT65 v{later + 1}",
            "deviceName": "north-wall" if later else "lht65-1",
            "devEui": EUI,
            "deviceClassEnabled": "CLASS_A",
            "tags": {"room": f"row {later + 3}"},
        },
        "devAddr": f"00189a4{int(later)}",
        "adr": True,
        "dr": 5,
        "fCnt": number,
        "fPort": 2 + number % 2,
        "confirmed": False,
        "data": "y+gA3gI4AQ==",
        "object": {"TempC_SHT": 4.5 + number, "BatV": 3.05},
        "rxInfo": [{"gatewayId": gateway(number), "uplinkId": 4217106255 + number, "rssi": -36, "snr": 10.5}],
        "txInfo": {"frequency": 867100000, "modulation": {"lora": {"bandwidth": 125000, "spreadingFactor": 7}}},
        "regionConfigId": "eu868",
    }


def chirpstack_3(number, time_ms):
    later = number > 5
    return {
        "applicationID": "7",
        "applicationName": "orchard",
        "deviceName": "north-wall" if later else "lht65-1",
        "devEUI": "qEBBAAGBwGE=",
        "rxInfo": [{"gatewayID": gateway(number), "uplinkID": fresh(number), "rssi": -48, "loRaSNR": 9, "channel": 5}],
        "txInfo": {"frequency": 868100000, "modulation": "LORA"},
        "dr": 5,
        "fCnt": number,
        "fPort": 2,
        "objectJSON": f'{{"TempC_SHT": {4.5 + number}}}',
        "tags": {},
        "devAddr": f"ABia{'RA' if later else 'QQ'}==",
        "publishedAt": iso(time_ms),
        "deviceProfileID": fresh(later),
        "deviceProfileName": f"LHT65 v{later + 1}",
    }


def things_stack(number, time_ms):
    later = number > 5
    ids = {"device_id": "north-wall", "application_ids": {"application_id": "orchard"}, "dev_eui": EUI.upper()}
    return {
        "end_device_ids": ids | {"join_eui": "A840410000000101", "dev_addr": f"260B1A4{int(later)}"},
        "correlation_ids": [f"gs:uplink:{fresh(number)}"],
        "received_at": iso(time_ms),
        "uplink_message": {
            "session_key_id": f"AXA50tHUGUucuzS/bCGMN{int(later)}==",
            "f_port": 2,
            "f_cnt": number,
            "decoded_payload": {"TempC_SHT": 4.5 + number},
            "rx_metadata": [
                {"gateway_ids": {"gateway_id": f"gw-{number % 2}", "eui": gateway(number)}, "rssi": -35, "snr": 5.2}
            ],
            "settings": {"data_rate": {"lora": {"spreading_factor": 7}}, "frequency": "868300000", "timestamp": 24634},
            "received_at": iso(time_ms),
            "locations": {"user": {"latitude": 52.3, "longitude": 4.9, "source": "SOURCE_REGISTRY"}},
            "version_ids": {"brand_id": "dragino", "model_id": "lht65" + "n" * later, "band_id": "EU_863_870"},
            "network_ids": {"net_id": "000013", "ns_id": "EC656E0000000181", "cluster_id": f"eu{1 + number % 2}"},
        },
    }


def tasmota_sensor(number, time_ms):
    return {
        "Time": local(time_ms),
        "DS18B20": {"Id": "01144A0CB2AA", "Temperature": 39.5 + number},
        "ENERGY": {"TotalStartTime": "2025-02-03T08:00:00", "Total": 412.3 + number, "Power": 88},
        "TempUnit": "F",
    }


def tasmota_climate(celsius, unit="C"):
    def degrees(number):
        return number if unit == "C" else round(number * 1.8 + 32, 1)

    sensor = {"Temperature": degrees(celsius), "Humidity": 36, "DewPoint": degrees(celsius - 16)}
    return {"DHT11": sensor, "TempUnit": unit}


def tasmota_state(number, time_ms):
    point = 1 + number % 2
    wifi = {"AP": point, "SSId": f"shop{point}", "BSSId": f"30:B5:C2:5D:70:7{point}", "Channel": 5 * point, "RSSI": 90}
    return {"Time": local(time_ms), "Uptime": "0T01:00:00", "UptimeSec": number, "POWER": "ON", "Wifi": wifi}


def shelly_1_info(number, time_ms):
    return {
        "wifi_sta": {"connected": True, "ssid": f"shop{number % 2}", "ip": "192.168.1.20", "rssi": -60},
        "time": local(time_ms)[11:16],
        "unixtime": time_ms // 1000,
        "serial": 100 + number,
        "mac": "A4CF12F3DA41",
        "relays": [{"ison": True, "source": ["http", "input"][number % 2]}],
        "meters": [{"power": 40.5 + number, "is_valid": True, "timestamp": time_ms // 1000 + 7200, "total": 900}],
        "tmp": {"tC": 41.5, "tF": 106.7, "is_valid": True},
    }


def shelly_switch(number, time_ms):
    energy = {"total": 6.5 + number, "by_minute": [45.1, 47.1, 88.3], "minute_ts": time_ms // 1000}
    source = ["button", "WS_in", "timer"][number % 3]
    return {"id": 0, "source": source, "output": True, "apower": 8.9 + number, "aenergy": energy}


def shelly_notification(number, time_ms):
    channel = number % 2
    params = {"ts": time_ms / 1000, f"switch:{channel}": shelly_switch(number, time_ms) | {"id": channel}}
    return {"src": SHELLY, "dst": f"{SHELLY}/events", "method": "NotifyStatus", "params": params}


def shelly_event(number, time_ms):
    event = {"component": f"input:{number % 2}", "id": number % 2, "event": "single_push", "ts": time_ms / 1000}
    params = {"ts": time_ms / 1000, "events": [event]}
    return {"src": SHELLY, "dst": f"{SHELLY}/events", "method": "NotifyEvent", "params": params}


def zigbee(number, time_ms):
    return {
        "battery": 100,
        "humidity": 48.2,
        "linkquality": 120,
        "temperature": 4.5 + number,
        "last_seen": iso(time_ms),
    }


def zigbee_with_device(number, time_ms):
    device = {
        "friendlyName": "freezer",
        "ieeeAddr": "0x00158d0001a2b3c4",
        "manufacturerID": 4151,
        "manufacturerName": "LUMI",
        "model": "WSDCGQ11LM",
        "networkAddress": 4711 + (number > 5),
        "softwareBuildID": f"3000-000{int(number > 5)}",
        "type": "EndDevice",
    }
    return zigbee(number, time_ms) | {"device": device, "update": {"installed_version": 28, "state": "idle"}}


MESSAGES = {
    "chirpstack": (f"application/{APPLICATION}/device/{EUI}/event/up", chirpstack),
    "chirpstack-3": (f"application/7/device/{EUI}/event/up", chirpstack_3),
    "things-stack": ("v3/orchard@ttn/devices/north-wall/up", things_stack),
    "tasmota-sensor": ("tele/tasmota_4A10C2/SENSOR", tasmota_sensor),
    "tasmota-state": ("tele/tasmota_4A10C2/STATE", tasmota_state),
    "shelly-1": ("shellies/shellyht-F3DA41/sensor/temperature", lambda number, _: 4.5 + number),
    "shelly-1-info": ("shellies/shellyplug-s-F3DA41/info", shelly_1_info),
    "shelly-status": (f"{SHELLY}/status/switch:0", shelly_switch),
    "shelly-notification": (f"{SHELLY}/events/rpc", shelly_notification),
    "shelly-event": (f"{SHELLY}/events/rpc", shelly_event),
    "zigbee2mqtt": ("zigbee2mqtt/kitchen/freezer", zigbee),
    "zigbee2mqtt-device": ("zigbee2mqtt/freezer", zigbee_with_device),
}
"""A topic, and the function that makes its payloads."""
HUBS = ["chirpstack", "chirpstack-3", "things-stack"]
"""Their topics identify the sensor, whatever the client id is."""
