"""Contexts follow their cluster, and their CA decides which servers belong to it."""

import json
import re

import pytest

from tests.support.cluster.setup import Machine, machines


@pytest.mark.soak
def test_context_follows_its_cluster_and_no_other(tmp_path):
    with machines(tmp_path, 4) as (m1, m2, m3, other):
        m1.init("--name=m1")
        other.init()
        laptop = Machine(tmp_path / "laptop")
        m1.rusd("context", "export", tmp_path / "exported")
        laptop.rusd("context", "import", tmp_path / "exported", "--name=prod")
        laptop.rusd("context", "use", "prod")

        def endpoints():
            (context,) = json.loads(laptop.rusd("context", "list", "-w=json"))
            return set(context["endpoints"])

        for each in m2, m3:
            each.join(m1.invite(), f"--name={each.home.name}")
        m1.wait_for_voters(m1, m2, m3)
        assert endpoints() == {m1.url}
        assert "m3" in laptop.rusd("status", f"--endpoints={m3.url}")
        assert endpoints() == {m1.url, m2.url, m3.url}
        assert m2.rusd("ctl", "defrag").count("Finished") == 1
        assert laptop.rusd("healthcheck", f"--endpoint={m2.url}") == f"{m2.url} is healthy\n"

        for flags in (), ("--context=prod",):
            error = laptop.rusd("healthcheck", f"--endpoint={other.url}", *flags, code=1)
            assert "certificate was rejected" in error

        # This command has no timeout, so it must not wait for a server that it will never trust.
        unlimited = "env", "-u", "ETCDCTL_COMMAND_TIMEOUT", *laptop.command
        error = laptop.run(*unlimited, "ctl", "user", "list", f"--endpoints={other.url}", code=1)
        assert "certificate was rejected" in error

        # The current context belongs to another cluster than the data directory.
        flags = f"--data-dir={m1.directory / 'data'}", "-w=json"

        def first_remedy():
            findings = json.loads(other.doctor(*flags))["findings"]
            return next(command for each in findings for command in each["commands"])

        assert first_remedy()[-1] == f"--endpoints={m1.url}"
        other.rusd("context", "import", tmp_path / "exported", "--name=prod")
        assert first_remedy()[-1] == "--context=prod"

        # The administrator replaces the certificate as `rusd cert rotate-ca` advises.
        listed = laptop.rusd("cert", "list")
        m1.rusd("context", "export", tmp_path / "missing" / "file", code=1)
        assert laptop.rusd("cert", "list") == listed
        serial = re.search(r"(\w{12}) .*exported context", listed)[1]
        laptop.rusd("context", "export", tmp_path / "exported")
        laptop.rusd("context", "remove", "prod")
        laptop.rusd("context", "import", tmp_path / "exported")
        laptop.rusd("context", "use", "prod")
        laptop.rusd("cert", "revoke", serial)

        m1.local("leave")
        assert re.search("^endpoints +ok", laptop.doctor(), re.MULTILINE)
        assert endpoints() == {m2.url, m3.url}
        laptop.rusd("ctl", "put", "key", "value")
        error = m1.rusd("healthcheck", code=1)
        assert "was removed from its cluster" in error
        assert "has no member" in error
