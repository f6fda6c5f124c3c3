"""An OAuth server on loopback that gives signed tokens for client credentials."""

import json
import threading
import time
from base64 import b64encode, urlsafe_b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa


def _text(value):
    return urlsafe_b64encode(value if isinstance(value, bytes) else json.dumps(value).encode()).rstrip(b"=").decode()


class TokenServer(ThreadingHTTPServer):
    """A token's audience is the scope that was asked for. `answer` replaces status and body."""

    def __init__(self, client_id, secret):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/token"
        self.client_id = client_id
        self.authorization = "Basic " + b64encode(f"{client_id}:{secret}".encode()).decode()
        self.life_s = 3600
        self.given = 0
        self.answer = None
        self._key = rsa.generate_private_key(65537, 2048)

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.02,)).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def key_set(self):
        modulus = self._key.public_key().public_numbers().n.to_bytes(256)
        return json.dumps({"keys": [{"kty": "RSA", "kid": "1", "alg": "RS256", "n": _text(modulus), "e": "AQAB"}]})

    def token(self, scope):
        self.given += 1
        now = int(time.time())
        claims = {"iss": "tests", "sub": self.client_id, "aud": scope, "jti": str(self.given)}
        claims |= {"iat": now, "exp": now + 1 + self.life_s}
        signed = f"{_text({'alg': 'RS256', 'kid': '1'})}.{_text(claims)}"
        signature = self._key.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256())
        return {"access_token": f"{signed}.{_text(signature)}", "token_type": "Bearer", "expires_in": self.life_s}


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        server = self.server
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        if server.answer is not None:
            status, body = server.answer
        elif self.headers["Authorization"] == server.authorization and form["grant_type"] == ["client_credentials"]:
            status, body = 200, json.dumps(server.token(form.get("scope", [""])[0]))
        else:
            status, body = 401, '{"error": "invalid_client"}'
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass
