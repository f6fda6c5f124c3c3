"""An oven's OPC UA server, on asyncua: `python opcua_server.py PORT FOLDER`. It accepts only encrypted sessions.

It applies each line that is appended to FOLDER/changes, which is the JSON of [node, value, status, source time in ms].
"""

import asyncio
import json
import sys
from datetime import UTC, datetime
from pathlib import Path

from asyncua import Server, ua
from asyncua.crypto.cert_gen import setup_self_signed_certificate
from cryptography.x509.oid import ExtendedKeyUsageOID

URI = "urn:example:oven"


async def main(port, folder):
    key, certificate = folder / "server.pem", folder / "server.der"
    await setup_self_signed_certificate(key, certificate, URI, "localhost", [ExtendedKeyUsageOID.SERVER_AUTH], {})
    server = Server()
    await server.init()
    await server.set_application_uri(URI)
    await server.load_certificate(certificate)
    await server.load_private_key(key)
    server.set_endpoint(f"opc.tcp://127.0.0.1:{port}")
    server.set_security_policy([ua.SecurityPolicyType.Basic256Sha256_SignAndEncrypt])
    namespace = await server.register_namespace("urn:example:line1")
    nodes = {}

    async def apply(lines):
        for name, value, status, time_ms in map(json.loads, lines):
            if name not in nodes:
                nodes[name] = await server.nodes.objects.add_variable(ua.NodeId(name, namespace), name, value)
            data = ua.DataValue(
                ua.Variant(value),
                ua.StatusCode(getattr(ua.StatusCodes, status)),
                SourceTimestamp=datetime.fromtimestamp(time_ms / 1000, UTC),
            )
            await server.write_attribute_value(nodes[name].nodeid, data)

    with (folder / "changes").open() as changes:
        await apply(changes.readlines())
        async with server:
            while True:
                await apply(changes.readlines())
                await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), Path(sys.argv[2])))
