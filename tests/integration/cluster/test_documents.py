"""Runs the commands in the README and docs/ in isolated namespaces, and checks the pages' links.

A code block that cannot run there is preceded by `<!-- not run: REASON -->`. A comment
`<!-- test: COMMANDS -->` brings about what the next block assumes, such as the loss of a machine.
"""

import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest
import yaml

from cluster.release import FIRST_RELEASE_EDITS
from tests.support.cluster.documents import extract_commands, run_isolated
from tests.support.cluster.object_stores import ensure_program
from tests.support.members import UNSHARE_COMMAND
from tests.support.programs import run_command

_ROOT: Final = Path(__file__).parents[3]
_DOCS: Final = _ROOT / "docs"
_GUIDES: Final = sorted(page for page in _DOCS.rglob("*.md") if page.parent.name != "site")
_PAGES: Final = [_ROOT / "README.md", *_GUIDES]
_DIRECTORIES_WITH_PAGES: Final = ("cluster", "docs", "examples", "tests")
_ALWAYS_RUN: Final = ("README", "tutorial", "authentication")
"""The pages that a new user follows first. `make soak` runs all pages."""
_FLAGS_PAGE: Final = _DOCS / "operations/with-flags.md"
"""Its sections are independent procedures, and each runs alone. So does a section of another page
that has a setup of its own.
"""
_PUT: Final = "rusd ctl put greeting hello"
_ETCD_WITH_TLS: Final = """
    make certs CERTS_ARGS="--host 10.0.0.11 --host 10.0.0.12 --host 10.0.0.13"
    url=https://10.0.0.11:2379
    serve_alone 1 etcd --listen-client-urls $url --advertise-client-urls $url \
        --cert-file certs/server.crt --key-file certs/server.key
    etcdctl --endpoints $url --cacert certs/ca.crt put greeting hello
"""
_SETUP: Final = {
    **dict.fromkeys(
        ("configuration", "monitoring", "tls", "troubleshooting", "upgrades"), "init_machine"
    ),
    **dict.fromkeys(("machines", "maintenance"), f"init_machine; join_two_machines; {_PUT}"),
    "README-run-a-secure-cluster-on-three-machines": "",
    "README-use-it-as-kubeadms-external-etcd": "use_system_paths; init_machine",
    "archive": "use_system_paths; init_machine; serve_s3",
    "backup": f"""
        use_system_paths; init_machine
        rusd ctl put /app/config precious
        until rusd snapshot list -w json | grep '"revision": *2'; do sleep 0.5; done
        rusd ctl del /app/config
        {_PUT}
        rusd ctl compaction 4
    """,
    "kubernetes": "use_system_paths",
    "disaster-recovery": f"""
        use_system_paths; init_machine; join_two_machines; {_PUT}
        rusd cert issue shop --prefix greeting
        rusd snapshot save backup.db
        mv /var/lib/rusd-pki/recovery.key .
    """,
    "with-snapshot": f"""
        {_ETCD_WITH_TLS}
        cp certs/ca.crt etcd-ca.crt
        ln -s "$PWD/default.etcd" /var/lib/etcd
        # Only the page's first etcdctl has "your usual endpoint and credentials".
        etcdctl() {{ unset -f etcdctl; etcdctl --endpoints $url --cacert etcd-ca.crt "$@"; }}
    """,
    "standby": f"""
        use_system_paths; init_machine --listen-client-urls https://10.0.0.11:2379; {_PUT}
        rusd cert issue shop --prefix greeting
    """,
    "standby-migrate-from-etcd-without-downtime": f"""
        use_system_paths
        {_ETCD_WITH_TLS}
        etcd_job=$!
        make certs CERTS_ARGS="--user shop"
        cp -r certs /etc/rusd-source
        for kind in crt key; do cp certs/user-shop.$kind shop.$kind; done
        on_etcd() {{ etcdctl --endpoints $url --cacert certs/ca.crt "$@"; }}
        on_etcd role add shop
        on_etcd role grant-permission shop readwrite greeting
        on_etcd user add shop --no-password
        on_etcd user grant-role shop shop
    """,
    "with-flags-restore-a-snapshot": f"{_PUT}; rusd snapshot save backup.db",
    "with-flags-restore-to-a-point-in-time": """
        use_system_paths; serve_alone 0 true; serve_s3
        rusd archive keygen /etc/rusd/archive.key
        ready=1
        serve command rusd --archive-url s3://backups/prod --archive-key-file /etc/rusd/archive.key
        until rusd archive status; do sleep 1; done
        write_and_delete greeting
    """,
    "with-flags-migrate-from-etcd": _ETCD_WITH_TLS,
    "with-flags-forgotten-root-password": """
        ETCD_ROOT_PASSWORD=forgotten rusd --data-dir /var/lib/rusd
        rusd ctl --user root:forgotten put greeting hello
    """,
}
"""Commands that create the state that a page assumes."""
_POSTCONDITIONS: Final = {
    "README": "rusd ctl get report | grep -x done",
    "authentication": """
        rusd ctl --user alice:alice-secret get /shop/apple | grep -x 3
        fails_with 'permission denied' rusd ctl --user alice:alice-secret put /other 1
        fails_with 'user name is empty' rusd ctl get /shop/apple
        fails_with 'curl: ' curl --cacert certs/ca.crt https://127.0.0.1:2379/health
    """,
    "README-run-a-secure-cluster-on-three-machines": "rusd ctl endpoint health --cluster",
    "README-use-it-as-kubeadms-external-etcd": "test -e /etc/kubernetes/kubeadm-rusd.yaml",
    "archive": """
        rusd ctl get /shop/stock | grep -x 3
        rusd archive verify s3://backups/prod --archive-key-file /etc/rusd/archive.key
    """,
    "backup": """
        rusd ctl get greeting | grep -x hello
        rusd ctl get /app/config | grep -x precious
        rusd ctl get --snapshot old.db /app/config | grep -x precious
    """,
    "disaster-recovery": """
        etcdctl --endpoints https://10.0.0.11:2379 --cacert rusd-ca.crt --cert shop.crt \
            --key shop.key get greeting | grep -x hello
    """,
    "machines": """
        rusd ctl member list | cut -d, -f3 | sort | xargs | grep -x 'm1 m2 m5'
        test ! -e /var/lib/m4/data/member
    """,
    "with-flags-restore-a-snapshot": """
        rusd ctl --endpoints 10.0.0.13:2379 get greeting | grep -x hello
    """,
    "with-flags-restore-to-a-point-in-time": """
        rusd ctl get --snapshot backup.db greeting | grep -x 3
    """,
    "with-flags-migrate-from-etcd": """
        etcdctl --endpoints https://10.0.0.13:2379 get greeting | grep -x hello
    """,
    "ctl": """
        rusd ctl get /shop/price | grep -x 1.20
        rusd ctl get /shop/stock | grep -x 4
    """,
    "with-snapshot": """
        etcdctl --endpoints https://10.0.0.13:2379 put greeting again --prev-kv | grep -x hello
    """,
    "standby": """
        etcdctl --endpoints https://10.0.1.11:2379 --cacert /etc/rusd-site-b/rusd-ca.crt \
            --cert shop.crt --key shop.key put greeting again --prev-kv | grep -x hello
    """,
    "standby-migrate-from-etcd-without-downtime": """
        etcdctl --endpoints https://10.0.1.11:2379 --cacert /var/lib/rusd-pki/client-ca.crt \
            --cert shop.crt --key shop.key put greeting again --prev-kv | grep -x forwarded
    """,
    "with-flags-forgotten-root-password": """
        rusd --data-dir /var/lib/rusd
        rusd ctl --user root:new-secret get greeting | grep -x hello
        fails_with 'authentication failed' rusd ctl --user root:forgotten get greeting
    """,
    "tls": """
        fails_with 'curl: ' curl --cacert certs/ca.crt https://10.0.0.11:2379/health
        openssl s_client -connect 10.0.0.11:2379 -cert certs/client.crt -key certs/client.key |
            openssl x509 | cmp - certs/server.crt
    """,
}
"""Commands that check that following a page had the promised effect."""


def _run_isolated(script: str, etcd_programs: Path, directory: Path) -> None:
    if subprocess.run([*UNSHARE_COMMAND, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create namespaces")
    stores = [Path(ensure_program("minio")).parent] if "serve_s3" in script else []
    run_isolated(script, directory, Path(sys.prefix), etcd_programs, *stores)


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def _procedures() -> dict[str, str]:
    """Returns the commands of each page, and of each section that runs alone, by name."""
    texts: defaultdict[str, str] = defaultdict(str)
    for page in _PAGES:
        for section in page.read_text().split("\n## "):
            name = f"{page.stem}-{_anchor(section.splitlines()[0])}"
            texts[name if page == _FLAGS_PAGE or name in _SETUP else page.stem] += section
    return {name: found for name, text in texts.items() if (found := extract_commands(text))}


_PROCEDURES: Final = _procedures()


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in _ALWAYS_RUN else pytest.mark.soak)
        for name in _PROCEDURES
    ],
)
def test_documented_commands_succeed(name: str, etcd_programs: Path, tmp_path: Path) -> None:
    script = [_SETUP.get(name, ""), _PROCEDURES[name], _POSTCONDITIONS.get(name, "")]
    _run_isolated("\n".join(script), etcd_programs, tmp_path)


def test_each_setup_and_postcondition_belongs_to_a_procedure() -> None:
    assert {*_SETUP, *_POSTCONDITIONS} <= _PROCEDURES.keys()


@pytest.mark.medium
@pytest.mark.quick
def test_readme_pytest_example_passes_with_the_checkouts_settings(tmp_path: Path) -> None:
    pattern = r"save this as `(\S+)` and run `.venv/bin/pytest (.+)`:\s+```python\n([^`]+)"
    ((name, arguments, code),) = re.findall(pattern, (_ROOT / "README.md").read_text())
    (tmp_path / name).write_text(code)
    for each in ("pyproject.toml", "tests"):
        (tmp_path / each).symlink_to(_ROOT / each)
    result = run_command(Path(sys.prefix, "bin/pytest"), *arguments.split(), cwd=tmp_path)
    assert "1 passed" in result.stdout


@pytest.mark.soak
def test_authentication_steps_work_on_the_cluster_from_the_tls_page(
    etcd_programs: Path, tmp_path: Path
) -> None:
    steps = (
        (_DOCS / "security/authentication.md").read_text().partition("## Enable authentication")[2]
    )
    (issue_certificate,) = re.findall(r"`(issue user-bob .+?)`", steps)
    tls = f"{_SETUP['tls']}\n{_PROCEDURES['tls']}"
    _run_isolated(f"{tls}{issue_certificate}\n{extract_commands(steps)}", etcd_programs, tmp_path)


def test_rusd_is_installed_from_an_index_only_once_it_is_released() -> None:
    """Until then, `pip install rusd` fails or installs someone else's package."""
    files = [*_PAGES, _ROOT / "rusd/data/rusd.service", *_ROOT.glob("rusd/**/*.py")]
    command = re.compile(r"pip install (-\S+ )*'?rusd(?!-)")
    found = [file for file in files if command.search(file.read_text())]
    assert bool(found) != (_ROOT / FIRST_RELEASE_EDITS).exists(), found


def _link_resolves(link: str, source: Path) -> bool:
    """Returns whether a relative link in the file `source` names an existing file and heading."""
    path, _, anchor = link.partition("#")
    target = source.parent / path if path else source
    if not target.exists() or not anchor:
        return target.exists()
    headings = re.findall(r"^#+ (.+)", target.read_text(), re.MULTILINE)
    return anchor in map(_anchor, headings)


def test_relative_links_resolve() -> None:
    broken = [
        f"{page.name}: {link}"
        for pattern in ("*.md", *(f"{name}/**/*.md" for name in _DIRECTORIES_WITH_PAGES))
        for page in _ROOT.glob(pattern)
        for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", page.read_text())
        if not _link_resolves(link, page)
    ]
    assert broken == []


def test_index_and_site_navigation_list_every_page() -> None:
    index = (_ROOT / "README.md").read_text().partition("\n## Documentation\n")[2]
    navigation = re.findall(r"docs/([\w/-]+)", (_DOCS / "site" / "navigation.md").read_text())
    for page in (each.relative_to(_DOCS) for each in _GUIDES):
        assert str(page.with_suffix("")) in navigation
        assert f"](docs/{page}) |" in index


def test_pages_named_in_messages_and_alerts_exist() -> None:
    broken = [
        f"{file}: {link}"
        for directory in ("rusd", "cluster", "protos")
        for file in (_ROOT / directory).rglob("*")
        if file.is_file() and file.suffix not in (".pyc", ".so")
        for link in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", file.read_text(errors="replace"))
        if not _link_resolves(link, _ROOT / "README.md")
    ]
    assert broken == []


def test_upgrade_steps_install_the_archives_packages() -> None:
    page = (_DOCS / "operations/upgrades.md").read_text()
    assert set(re.findall(r"pip install [^\s\[]+(\[.*?\])?", page)) == {"[archive]"}


def test_every_alert_links_to_its_runbook() -> None:
    groups = yaml.safe_load((_ROOT / "rusd" / "data" / "rules.yml").read_text())["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    sections = re.findall(
        r"^## (\w+)\n\n\*\*(\w+)\.\*\*",
        (_DOCS / "operations/runbooks.md").read_text(),
        re.MULTILINE,
    )
    assert sorted(sections) == sorted(
        (rule["alert"], rule["labels"]["severity"].capitalize()) for rule in rules
    )
    for rule in rules:
        section = f"docs/operations/runbooks.md#{rule['alert'].lower()}"
        assert rule["annotations"]["runbook"].endswith(section)
