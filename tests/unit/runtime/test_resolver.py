"""Shared lookups: slow and failed name servers, changed addresses, and the hosts file."""

import asyncio
from pathlib import Path

import pytest

from rusd.runtime import resolver
from rusd.runtime.resolver import look_up_address, look_up_host
from tests.support.fake_dns import fake_dns


async def test_stalled_names_delay_neither_other_names_nor_the_executor() -> None:
    with fake_dns() as dns:
        dns.records["fast"] = ("10.0.0.1",)
        dns.stalled = {f"slow{number}" for number in range(64)}
        for name in dns.stalled:
            assert not (await look_up_host(name).wait(0)).is_conclusive
        assert (await look_up_host("fast").wait(20)).records == ("10.0.0.1",)
        await asyncio.wait_for(asyncio.to_thread(int), 20)


async def test_result_of_a_slow_lookup_serves_retries_until_it_expires() -> None:
    with fake_dns() as dns:
        dns.records["slow"] = ("10.0.0.1",)
        dns.stalled.add("slow")
        dns.released.set()
        await look_up_host("slow").wait()
        dns.released.clear()
        assert (await look_up_host("slow").wait(0)).records == ("10.0.0.1",)
        dns.now_s += 60
        assert "lookup slow: no DNS response" in str(await look_up_host("slow").wait(0))


def test_failure_is_inconclusive_and_new_records_take_effect() -> None:
    with fake_dns() as dns:
        failed = look_up_host("peer").result()
        assert (str(failed), failed.is_conclusive) == ("lookup peer: server failure", False)
        for address in ("10.0.0.1", "10.0.0.2"):
            dns.records["peer"] = (address,)
            assert look_up_host("peer").result().records == (address,)


@pytest.mark.parametrize("name", ["127.1", "2130706433", "0x7f000001", "localhost\0.other.test"])
def test_name_that_the_c_library_misreads_has_no_address(name: str) -> None:
    assert look_up_host(name).result().error == "no such host"


def test_hosts_file_yields_all_names_and_matches_a_final_dot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hosts").write_text("192.0.2.7 a b.test # c\n\n192.0.2.8 d\n192.0.2.7 e.\n")
    monkeypatch.setattr(resolver, "_HOSTS_FILE", tmp_path / "hosts")
    assert look_up_address("192.0.2.7").result().records == ("a", "b.test", "e")
    assert look_up_host("B.test.").result().records == ("192.0.2.7",)
