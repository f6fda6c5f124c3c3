"""What a component reads in a container, and which names outlast the container."""

import socket

import pytest

from tidegate_admin.components import COMPONENTS
from tidegate_admin.settings.component_call import config_file_from_environment
from tidegate_admin.settings.loading import gather_settings, variable_for
from tidegate_admin.settings.models import settings_model
from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime import container_volume
from tidegate_sinks.target import global_host

each_component = pytest.mark.parametrize("component", COMPONENTS, ids=lambda one: one.name)


@pytest.fixture(autouse=True)
def _container(monkeypatch, tmp_path):
    monkeypatch.setenv("TIDEGATE_CONTAINER", "yes")
    monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path))


@each_component
def test_an_installed_file_replaces_only_the_images_default(component, monkeypatch, tmp_path):
    variable, default = variable_for(component.name, "config"), f"/etc/tidegate/{component.words[0]}.toml"
    monkeypatch.setenv(variable, default)
    assert str(config_file_from_environment(component)) == default
    (installed := tmp_path / f"etc/tidegate/{component.name}.toml").parent.mkdir(parents=True)
    installed.touch()
    assert config_file_from_environment(component) == installed
    monkeypatch.setenv(variable, "/config/own.toml")
    assert str(config_file_from_environment(component)) == "/config/own.toml"


@each_component
def test_the_service_links_of_kubernetes_are_no_mistakes(component):
    model = settings_model(component)
    services = ("", *(f"{name}_" for name in model.model_fields))
    ends = ("port", "service_host", "service_port", "service_port_mqtt", "port_1883_tcp", "port_1883_tcp_addr")
    links = {variable_for(component.name, service + end): "1883" for service in services for end in ends}
    with_links, without = (
        gather_settings(model, component=component.name, flags={}, environment=one, file=None) for one in (links, {})
    )
    assert with_links.mistakes == without.mistakes


def test_sinks_keep_the_first_host_name_and_running_bridges_never_share_one(monkeypatch, tmp_path):
    def names_in_new_container(host):
        container_volume._stored_name.cache_clear()
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        return global_host("localhost"), BridgeSettings(listen="127.0.0.1:1884", core=["127.0.0.1:1"]).name

    (tmp_path / "host-names").mkdir()
    (tmp_path / "host-names/bridge-1").write_text("removed")
    assert names_in_new_container("first") == ("first", "removed-127.0.0.1:1884")
    assert names_in_new_container("second") == ("first", "second-127.0.0.1:1884")
