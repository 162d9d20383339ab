"""The defaults of a member with --join."""

import socket

import pytest

from rusd.config import ConfigError, join_defaults, load


def test_join_defaults_the_name_and_urls() -> None:
    config = load(["--join=http://127.0.0.2:2379", "--peer-auto-tls"], {})
    assert config.name == socket.gethostname()
    assert config.data_dir == f"{config.name}.etcd"
    assert [str(url) for url in config.initial_advertise_peer_urls] == ["https://127.0.0.1:2380"]
    assert config.listen_peer_urls == config.initial_advertise_peer_urls
    assert [str(url) for url in config.advertise_client_urls] == ["http://127.0.0.1:2379"]
    assert config.listen_client_urls == config.advertise_client_urls


def test_join_keeps_explicit_flags() -> None:
    urls = "http://10.0.0.12:2380"
    config = load(["--join=http://127.0.0.1:2379", "--name=a", f"--listen-peer-urls={urls}"], {})
    assert (config.name, str(config.listen_peer_urls[0])) == ("a", urls)


def test_join_listens_on_the_advertised_port() -> None:
    config = load(
        [
            "--join=http://127.0.0.1:2379",
            "--initial-advertise-peer-urls=http://m4.example:12380",
            "--listen-client-urls=http://0.0.0.0:12379",
            "--advertise-client-urls=http://m4.example:12379",
        ],
        {},
    )
    assert [str(url) for url in config.listen_peer_urls] == ["http://127.0.0.1:12380"]
    assert [str(url) for url in config.listen_client_urls] == ["http://0.0.0.0:12379"]


def test_join_error_names_an_unknown_host() -> None:
    with pytest.raises(ConfigError, match=r"--join: http://nowhere\.invalid:2379: "):
        load(["--join=http://nowhere.invalid:2379"], {})


def test_join_also_listens_for_clients_on_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join_defaults, "_local_address", lambda _: "10.0.0.4")
    config = load(["--join=http://10.0.0.1:2379"], {})
    own = "http://10.0.0.4:2379"
    loopback = "http://127.0.0.1:2379"
    assert [str(url) for url in config.listen_client_urls] == [own, loopback]
    assert [str(url) for url in config.advertise_client_urls] == [own]
    assert [str(url) for url in config.listen_peer_urls] == ["http://10.0.0.4:2380"]
