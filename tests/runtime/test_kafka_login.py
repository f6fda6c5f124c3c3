"""Logins as values and from Kafka's files; SCRAM; tokens; a conversation's frames."""

import asyncio
import subprocess
from base64 import b64decode
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12
from hypothesis import given
from hypothesis import strategies as st

from tests.support.certificates import Authority
from tests.support.peers import require_peer
from tests.support.token_server import TokenServer
from tidegate_runtime.kafka_client import oauth
from tidegate_runtime.kafka_client.client_files import KeyStore, parse_properties
from tidegate_runtime.kafka_client.conversation import Conversation, CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.login import PASSWORD_VARIABLE, Login
from tidegate_runtime.tls.identity import TlsCertificate
from tidegate_wire.errors import ConfigError
from tidegate_wire.kafka.scram import Credential, Scram, ScramClient, ScramError, ScramServer

HEAD = "# as downloaded\nbootstrap.servers=SASL_SSL://a:1, b:2\nsecurity.protocol = sasl_ssl \nacks: all\n"
PLAIN = "sasl.mechanism=PLAIN\nsasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required "


def read(directory, text, encoding="utf-8", **settings):
    path = directory / "client.properties"
    path.write_bytes(text.encode(encoding))
    return Login.from_settings({"client_properties": path, **settings})


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    "text",
    [
        PLAIN + "username='$Conn' password='a=b;c\"ü#';",
        PLAIN + '\\\n   username="$Conn" \\\n\tpassword="a\\=b;c\\\\"\\u00fc#";\n',
        PLAIN + 'username="$Conn" password="${env:THE_SECRET}";',
        'sasl.mechanisms=PLAIN\nsasl.username=$Conn\nsasl.password=a=b;c"ü#',
    ],
)
def test_a_clients_file_is_read_however_it_is_written(tmp_path, monkeypatch, text, line_end, encoding):
    monkeypatch.setenv("THE_SECRET", 'a=b;c"ü#')
    login = read(tmp_path, (HEAD + text).replace("\n", line_end), encoding)
    assert login == Login(mechanism="PLAIN", username="$Conn", password='a=b;c"ü#', core="a:1,b:2")
    assert "a=b" not in repr(login)


@pytest.mark.parametrize(
    "text",
    [
        "sasl.jaas.config=M required clientId='id' clientSecret='s' scope='k' extension_pool='p';",
        "@client.id=id\n@client.secret=s\n@scope=k\n@extensions=pool=p",
        "@client.credentials.client.id=id\n@client.credentials.client.secret=s\n@scope=k\n@extensions=pool=p",
    ],
)
def test_client_credentials_are_found_under_each_of_their_names(tmp_path, text):
    text = "sasl.mechanism=OAUTHBEARER\n@token.endpoint.url=https\\://login.example/t\n" + text
    assert read(tmp_path, text.replace("@", "sasl.oauthbearer.")) == Login(
        username="id", password="s", scope="k", token_url="https://login.example/t", extensions=(("pool", "p"),)
    )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("hunter2", "is it a Kafka client's file"),
        (HEAD + "sasl.mechanism=AWS_MSK_IAM", "AWS_MSK_IAM is not one of PLAIN"),
        (HEAD + PLAIN + "password='hunter2';", "sasl_username is missing"),
        (HEAD + PLAIN + "username='a';", "a has no password"),
        (HEAD + PLAIN + "username='a' password='${env:NOT_THERE}';", "NOT_THERE} is not set"),
        (HEAD + "sasl.mechanism=OAUTHBEARER", "oauth_token_url"),
        ("security.protocol=SSL\nssl.truststore.location=gone.jks\nssl.truststore.password=hunter2", "can't be read"),
        ("security.protocol=SSL\nssl.keystore.key=hunter2", "holds no certificate"),
    ],
)
def test_a_mistake_names_the_file_and_no_secret(tmp_path, text, words):
    with pytest.raises(ConfigError, match=rf"client\.properties: .*{words}") as caught:
        read(tmp_path, text)
    assert "hunter2" not in str(caught.value)


def test_the_secret_is_the_files_as_it_is_now_and_the_environments_last(tmp_path, monkeypatch):
    monkeypatch.setenv(PASSWORD_VARIABLE, "from the shell")
    assert Login(username="a").secret() == "from the shell"
    file = tmp_path / "secret"
    file.write_text(" first \r\n")
    login = read(tmp_path, HEAD + PLAIN + "username=a password=b;", sasl_password_file=file)
    assert login.secret() == " first "
    file.write_text("second")
    assert login.secret() == "second"


@given(st.text())
def test_any_text_can_be_a_value(text):
    units = text.encode("utf-16-be")
    escaped = "".join(f"\\u{units[at : at + 2].hex()}" for at in range(0, len(units), 2))
    assert parse_properties(f"a\\ b : {escaped}") == {"a b": text.strip()}


def test_a_parts_certificate_is_not_shown_to_a_cluster_that_wants_a_password(tmp_path, monkeypatch):
    monkeypatch.setenv(PASSWORD_VARIABLE, "p")
    identity = Authority(tmp_path).identity("bridge")
    assert Login.from_settings({}, identity) == Login(protocol="SSL", identity=identity)
    assert Login.from_settings({"sasl_username": "a"}, identity) == Login(protocol="SASL_SSL", username="a")
    assert Login.from_settings({"security_protocol": "plaintext"}, identity) == Login()


@pytest.mark.peer("keytool")
def test_javas_key_stores_hold_what_the_pem_files_hold(tmp_path):
    identity = Authority(tmp_path).identity("anna")
    key = serialization.load_pem_private_key(identity.key.read_bytes(), None)
    certificate = x509.load_pem_x509_certificate(identity.certificate.read_bytes())
    hidden = serialization.BestAvailableEncryption(b"changeit")
    (tmp_path / "a.p12").write_bytes(pkcs12.serialize_key_and_certificates(b"anna", key, certificate, None, hidden))
    for words in (
        "-importkeystore -srckeystore a.p12 -srcstorepass changeit -destkeystore a.jks -deststoretype JKS",
        f"-importcert -file {identity.authorities.name} -keystore trust.jks -storetype JKS",
    ):
        command = [require_peer("keytool"), *words.split(), "-storepass", "changeit", "-noprompt"]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
    for name in ("a.p12", "a.jks"):
        text = f"ssl.truststore.location=trust.jks\nssl.keystore.location={name}\nssl.keystore.password="
        login = read(tmp_path, text + "changeit")
        assert login.believed.certificates() == identity.authorities.read_text()
        assert login.shown.certificates() == identity.certificate.read_text()
        with pytest.raises(ConfigError, match="the password is wrong"):
            read(tmp_path, text + "wrong")
    on_one_line = identity.authorities.read_text().replace("\n", " ")
    assert KeyStore((on_one_line,)).certificates() == identity.authorities.read_text()


@pytest.mark.parametrize("password", [r"wet\cold", "ends in\\", r"a\\b\u0041\n"])
def test_a_backslash_in_a_file_of_librdkafka_is_literal(tmp_path, password):
    login = read(tmp_path, f"{HEAD}sasl.password={password}\nsasl.username=DOMAIN\\anna\nsasl.mechanism=PLAIN")
    assert (login.username, login.password) == ("DOMAIN\\anna", password)


@pytest.mark.parametrize("expected", ["my+id:q7%2BLw%2F9k%3D", "my id:q7+Lw/9k="])
async def test_a_secret_reaches_token_servers_that_decode_it_and_those_that_do_not(expected):
    with TokenServer(*expected.split(":")) as server:
        login = Login(username="my id", password="q7+Lw/9k=", token_url=server.url)
        assert await oauth.Tokens(login).current()
        assert ":".join(oauth.accepted_credentials(login)) == expected
        with pytest.raises(LoginRefused, match="HTTP 401"):
            await oauth.Tokens(replace(login, encodes_credentials="%" not in expected)).current()


def test_the_form_of_a_secret_is_probed_until_the_token_server_has_answered_once():
    with TokenServer("probing", "a+b") as server:
        login = Login(username="probing", password="a+b", token_url=server.url)
        server.answer = 503, "{}"
        assert not oauth.probe_credentials(login)
        server.answer = None
        assert oauth.probe_credentials(login)
        server.answer = 503, "{}"
        assert oauth.probe_credentials(login)
        assert oauth.accepted_credentials(login) == ("probing", "a+b")
        assert oauth.accepted_credentials(replace(login, password="other")) == ("probing", "other")


@pytest.mark.peer("openssl")
async def test_a_token_server_may_have_a_ca_that_strict_checks_reject(tmp_path, monkeypatch):
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj"
    signed = "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false"
    for words in ("/CN=ca -keyout ca.key -out ca.crt", f"/CN=tokens -keyout own.key -out own.crt {signed}"):
        command = [require_peer("openssl"), *f"{new} {words}".split()]
        await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, check=True, capture_output=True)
    server = TokenServer("id", "secret")
    context = TlsCertificate(tmp_path / "own.crt", tmp_path / "own.key").server_context()
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with server:
        tokens = oauth.Tokens(Login(username="id", password="secret", token_url=server.url.replace("http", "https")))
        with pytest.raises(CoreUnreachable, match="certificate of the token server") as caught:
            await tokens.current()
        assert "SSL_CERT_FILE" in caught.value.hint
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
        assert await tokens.current()


def exchange(password, scram=Scram.SHA_256, name="user"):
    """With the nonces and the salt of RFC 7677's example."""
    salt = b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
    client = ScramClient(scram, name, password, b"rOprNGfwEbeRWgbNEkqO")
    server = ScramServer(client.first, b"%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    challenge = server.first(Credential.of(scram, scram.salted(b"pencil", salt, 4096), salt, 4096))
    return client, server, client.final(challenge)


def test_scram_says_what_the_rfc_says():
    _, server, proof = exchange("pencil")
    assert proof.endswith(b",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    assert server.final(proof) == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


@pytest.mark.parametrize("scram", Scram)
def test_both_sides_have_to_prove_themselves(scram):
    client, server, proof = exchange("pencil", scram, "a,b=2Cü")
    assert server.username == "a,b=2Cü"
    client.check(server.final(proof))
    for wrong in (exchange("pen", scram, "a,b=2Cü")[2], *(proof[:end] for end in range(len(proof)))):
        with pytest.raises(ScramError):
            server.final(wrong)
    with pytest.raises(ScramError, match="does not prove"):
        client.check(b"v=")
    with pytest.raises(ScramError, match="1 iterations"):
        client.final(b"r=rOprNGfwEbeRWgbNEkqOx,s=AAAA,i=1")


@given(st.lists(st.binary(max_size=40), max_size=8), st.integers(1, 60))
def test_answers_find_their_requests_however_the_bytes_are_cut(bodies, step):
    conversation, stream, answered = Conversation(), b"", []
    for body in bodies:
        number = conversation.next_correlation_id()
        conversation.waiting[number] = body
        stream += (len(body) + 4).to_bytes(4) + number.to_bytes(4) + body
    while stream:
        size = min(step, len(stream), len(conversation.buffer()))
        conversation.buffer()[:size], stream = stream[:size], stream[size:]
        answered += conversation.received(size)
    assert [(request, bytes(frame[4:])) for request, frame in answered] == [(body, body) for body in bodies]
    assert not conversation.waiting


async def test_a_token_is_shared_renewed_and_outlasts_its_server(monkeypatch):
    with TokenServer("id", "secret") as server:
        login = Login(username="id", password="secret", token_url=server.url)
        tokens = oauth.Tokens(login)
        assert await tokens.current() == await tokens.current()
        with pytest.raises(LoginRefused, match="HTTP 401 invalid_client"):
            await oauth.Tokens(replace(login, password="other")).current()
        monkeypatch.setattr(oauth, "FRESH_SHARE", 0)
        tokens.forget()
        first, second = await tokens.current(), await tokens.current()
        assert first != second
        server.answer = 503, "<html>"
        assert await tokens.current() == second
        tokens.forget()
        with pytest.raises(CoreUnreachable, match="HTTP 503"):
            await tokens.current()
        server.answer = 200, "[]"
        with pytest.raises(LoginRefused, match="no token"):
            await tokens.current()
