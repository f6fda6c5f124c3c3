"""Token files as people paste and save them."""

import pytest

from tidegate_admin.install.first_boot import read_token_file
from tidegate_wire.errors import ConfigError

TOKEN = "eyJraW5kIjoiam9pbiJ9--abC_eyJx.c2lnbmF0dXJl"
JOIN = f"sudo tidegate edge join {TOKEN}"
SETTINGS = {"listen": "0.0.0.0:1883", "proxy": "http://a:b#1@proxy:3128"}
OPTIONS = "--set listen=0.0.0.0:1883 --proxy http://a:b#1@proxy:3128"


def read(tmp_path, text, encoding="utf-8", newline="\n"):
    (file := tmp_path / "tidegate-token").write_text(text, encoding, newline=newline)
    return read_token_file(file)


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
@pytest.mark.parametrize(
    "text",
    [
        f"{JOIN} {OPTIONS}",
        f"{TOKEN} {OPTIONS}  # hall 2, Jo's Pi\n",
        f"{TOKEN}\nlisten = '0.0.0.0:1883'\n\n# a comment\nproxy=http://a:b#1@proxy:3128\n",
        f"/usr/bin/tidegate edge join --set=listen=0.0.0.0:1883 '{TOKEN}' --set \"proxy=http://a:b#1@proxy:3128\"",
        f"{JOIN} \\\n  --set listen=0.0.0.0:1883 \\ \n  --proxy=http://a:b#1@proxy:3128 \\\n",
        f"pi@plant-2:~ $ {JOIN} \\\n> {OPTIONS}",
        f"root@plant-2:~# {JOIN} {OPTIONS}",
        f"# {JOIN} {OPTIONS}",
        f"# {JOIN}old\n{JOIN}\n{OPTIONS}",
        f"PS C:\\Users\\jo> {JOIN} `\n {OPTIONS}",
        f'"{JOIN} {OPTIONS}" ',
        f"plant-2,{JOIN} {OPTIONS}",
        f"server$ sudo tidegate site add plant-2\n{JOIN}\nplant-2$ {JOIN} {OPTIONS}",
        f"sudo tidegate edge join\n{TOKEN[:20]}\n{TOKEN[20:26]}\n{TOKEN[26:]} --set\n{OPTIONS[6:]}",
        f"{JOIN}\xa0\u2013set \u201clisten=0.0.0.0:1883\u201d \u2014proxy http://a:b#1@proxy:3128",
        f"token: {TOKEN}\n{OPTIONS}",
    ],
)
def test_the_token_and_its_settings_are_found(tmp_path, text, encoding, newline):
    assert read(tmp_path, text, encoding, newline) == (TOKEN, SETTINGS)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("# nothing\nlisten=a", "has no token"),
        (f"{JOIN} --root /mnt", ":1: the option --root can't be used"),
        (f"{JOIN}\n--sett secret=1", ":2: the option --sett can't be used"),
        (f"{JOIN} --set", "the option --set has no value"),
        (f"{JOIN} --set secret", ":1: the option --set needs NAME=VALUE"),
        (f"{JOIN} --set 'a=secret", ":1: a quote is opened"),
        (f"{JOIN} --set a=my secret", ":1: is not a token, an option or a setting"),
        (f"{JOIN}\nproxy: http://a:secret@proxy", ":2: is not a token, an option or a setting"),
        (f"{JOIN}\n{JOIN}2", "has 2 different tokens"),
    ],
)
def test_a_mistake_is_reported_without_its_secrets(tmp_path, text, reason):
    with pytest.raises(ConfigError, match=reason) as caught:
        read(tmp_path, text)
    assert "secret" not in str(caught.value).removeprefix(str(tmp_path))
