import pytest

from tidegate_runtime.address import Address, AddressError, MqttUrl, hide_password


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:1883", "127.0.0.1", 1883),
        ("localhost:0", "localhost", 0),
        ("[::1]:9092", "::1", 9092),
        (" edge-3.example:65535 ", "edge-3.example", 65535),
    ],
)
def test_host_port_is_read_and_written_back(text: str, host: str, port: int) -> None:
    address = Address.parse(text)
    assert address == Address(host, port)
    assert str(address) == text.strip()


@pytest.mark.parametrize(
    "text", ["", "localhost", ":1883", "localhost:", "::1:9092", "a b:1", "h:65536", "h:-1", "h:1x"]
)
def test_other_text_is_refused_with_the_text_in_the_message(text: str) -> None:
    with pytest.raises(AddressError) as refusal:
        Address.parse(text)
    assert repr(text) in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("mqtt://broker", "mqtt://broker:1883"),
        ("mqtt://broker:1884/", "mqtt://broker:1884"),
        ("mqtt://[::1]", "mqtt://[::1]:1883"),
        ("mqtts://[::1]:1884", "mqtts://[::1]:1884"),
        ("mqtts://broker", "mqtts://broker:8883"),
    ],
)
def test_an_mqtt_url_has_the_registered_port_where_none_is_named(text: str, expected: str) -> None:
    url = MqttUrl.parse(text)
    assert str(url) == expected
    assert url.is_tls == text.startswith("mqtts")


@pytest.mark.parametrize("text", ["broker:1883", "http://broker:1883", "mqtt://", "mqtt:///", "mqtts:broker"])
def test_an_mqtt_url_needs_its_scheme_and_a_host(text: str) -> None:
    with pytest.raises(AddressError):
        MqttUrl.parse(text)


@pytest.mark.parametrize(
    ("text", "username", "password"),
    [
        ("mqtt://ann:secret@broker:1883", "ann", "secret"),
        ("mqtts://ann@broker:8883", "ann", None),
        ("mqtt://a%40b:%3A%2F%40%25@[::1]:1883", "a@b", ":/@%"),
        ("mqtt://broker:1883", None, None),
    ],
)
def test_an_mqtt_url_may_say_who_logs_in_and_is_printed_without(
    text: str, username: str | None, password: str | None
) -> None:
    url = MqttUrl.parse(text)
    assert (url.username, url.password) == (username, password)
    assert url.secret_text == text
    assert MqttUrl.parse(url.secret_text) == url
    assert str(url) == text.partition("://")[0] + "://" + text.rpartition("@")[2].removeprefix("mqtt://")
    assert password is None or password not in repr(url)


@pytest.mark.parametrize(
    "text",
    ["http://ann:secret@b:1", "ann:secret@b:1", "mqtt://:secret@b:1", "mqtt://ann:secret@b:x", "mqtt://ann:s@e@"],
)
def test_a_wrong_mqtt_url_does_not_show_its_password(text: str) -> None:
    with pytest.raises(AddressError) as refusal:
        MqttUrl.parse(text)
    assert "secret" not in str(refusal.value)


def test_passwords_of_urls_in_a_text_are_hidden() -> None:
    text = '["mqtt://ann:s:e@c@a:1", "mqtt://b:1", "mqtts://ann:x@c:1", "a:b@c"]'
    assert hide_password(text) == '["mqtt://ann:***@a:1", "mqtt://b:1", "mqtts://ann:***@c:1", "a:b@c"]'


def test_a_list_of_addresses_is_separated_by_commas() -> None:
    assert Address.parse_list("a:1,b:2") == (Address("a", 1), Address("b", 2))
    with pytest.raises(AddressError):
        Address.parse_list("a:1,")
