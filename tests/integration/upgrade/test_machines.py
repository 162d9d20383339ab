"""A cluster that `rusd init` of 0.4.0 has made upgrades, rolls back, and gains the later commands.

It takes that release from the repository's history.
"""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from threading import Event

import pytest

from rusd.client import Client
from rusd.client.connection import SingleConnection
from rusd.client.errors import OutcomeUnknownError
from rusd.client.options import Options
from rusd.pki.directory import PkiDirectory
from tests.support.cluster.setup import TIMEOUT_S, Machine, machines
from tests.support.members import wait_for

_RELEASE_COMMIT = "99162b43"


def extract_release(directory: Path) -> Path:
    """Returns a new directory with the package `rusd` of the previous release."""
    release = directory / "release"
    release.mkdir()
    command = ("git", "archive", _RELEASE_COMMIT, "rusd")
    archive = subprocess.check_output(command, cwd=Path(__file__).parents[3])
    subprocess.run(("tar", "-x", "-C", release), input=archive, check=True)
    return release


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_cluster_from_init_of_the_previous_release_upgrades_under_load(tmp_path: Path) -> None:
    release = extract_release(tmp_path)

    def restart(machine: Machine, source: Path | None) -> None:
        machine.stop()
        machine.use_source(source)
        machine.restart()

    with machines(tmp_path, 4) as (m1, m2, m3, m4), ThreadPoolExecutor(1) as pool:
        for each in m1, m2, m3:
            each.use_source(release)
        assert "0.4.0" in m1.rusd("--version")
        m1.init("--name=m1", "--auto-compaction-retention=720h", "--host=db.example.test")
        m2.join(m1.invite(), "--name=m2")
        m3.join(m1.invite(), "--name=m3")
        m1.wait_for_voters(m1, m2, m3)
        m1.rusd("cert", "issue", "shop", "--prefix=/shop/")
        files = (m1.home / name for name in ("rusd-ca.crt", "shop.crt", "shop.key"))
        options = dict(zip(("cacert", "cert", "key"), files, strict=True))
        m1.rusd("context", "export", tmp_path / "exported.json")
        laptop = Machine(tmp_path / "laptop")
        laptop.rusd("context", "import", tmp_path / "exported.json", "--name=prod")
        done = Event()

        def write() -> list[str]:
            acknowledged = []
            with Client([x.url for x in (m1, m2, m3, m4)], timeout=TIMEOUT_S, **options) as client:
                for number in count():
                    if done.wait(0.02):
                        break
                    try:
                        client.put(f"/shop/{number}", "x")
                    except OutcomeUnknownError:
                        continue
                    acknowledged.append(f"/shop/{number}")
            return acknowledged

        load = pool.submit(write)
        try:
            for source in (None, release):
                for each in m3, m1, m2:
                    restart(each, source)

            # A new machine replaces a lost one while the inviting member is not upgraded yet.
            restart(m2, None)
            m3.kill()
            lost = '"connected":false'
            wait_for(lambda: lost in m1.log.read_text().rpartition("ready to")[2], TIMEOUT_S, lost)
            token = m1.rusd("invite", *root_flags(m1)).strip()
            m4.join(token, "--name=m4", "--replace=m3")
            m2.wait_for_voters(m1, m2, m4)
            restart(m1, None)
            m1.rusd("upgrade", "finalize")
            for each in m1, m2, m4:
                path = each.pki / "join-urls"
                wait_for(lambda path=path: not path.exists(), TIMEOUT_S, "the final format")
            wait_for(lambda: "720h" in m4.rusd("config", "show"), TIMEOUT_S, "the retention")
            wait_for(
                lambda: "db.example.test" in PkiDirectory(m4.pki).hosts(), TIMEOUT_S, "the name"
            )
            m2.rusd("config", "set", "quota-backend-bytes", "4294967296")
            # Only recorded keys are admitted now, and the previous version's clients have records.
            wait_for(lambda: PkiDirectory(m2.pki).load().requires_records, TIMEOUT_S, "records")
            laptop.rusd("ctl", "--context=prod", "get", "a")
            cacert, cert, key = PkiDirectory(m3.pki).root_credentials()
            with pytest.raises(ConnectionError):
                SingleConnection(Options((m2.url,), cacert=cacert, cert=cert, key=key))

            m3.use_source(None)
            m3.local("reset", "--yes", "--erase-data")
            m1.local("leave")
            m1.local("reset", "--yes")
            m3.join(m2.invite(), "--name=m3")
            m2.wait_for_voters(m2, m3, m4)
            m2.start("move", f"--dir={m2.directory}", "--address=127.0.0.2")
            m2.url = m2.url.replace("127.0.0.1", "127.0.0.2")
            m3.wait_for_voters(m2, m3, m4)
        finally:
            done.set()
        acknowledged = load.result()
        with Client([m2.url], timeout=TIMEOUT_S, **options) as client:
            stored = {each.key.decode() for each in client.scan("/shop/")}
        assert acknowledged
        assert stored >= set(acknowledged)
        settings = m3.rusd("config", "show")
        assert "720h" in settings
        assert "4294967296" in settings
        wait_for(lambda: "CRITICAL" not in m3.doctor(), TIMEOUT_S, "a healthy cluster")


def root_flags(machine: Machine) -> list[str]:
    """Returns the flags with which a command calls this machine's member alone."""
    files = zip(
        ("cacert", "cert", "key"), PkiDirectory(machine.pki).root_credentials(), strict=True
    )
    return [f"--endpoints={machine.url}", *(f"--{name}={path}" for name, path in files)]
