"""Publishes one reading from MicroPython, with TLS and a password. See `tidegate manual sites/esp32`."""

import ssl

from umqtt.simple import MQTTClient

HOST = "10.0.1.2"  # the edge, as in `tidegate site add --host`
PORT = 8883
USER = "pump"
PASSWORD = "wet and cold"

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.verify_mode = ssl.CERT_REQUIRED
tls.load_verify_locations(cafile="site-authority.crt")
client = MQTTClient(USER, HOST, PORT, user=USER, password=PASSWORD, ssl=tls)
client.connect()
client.publish("sensors/pump", '{"bar": 2.1}', qos=1)
print("the edge has stored the reading")
client.disconnect()
