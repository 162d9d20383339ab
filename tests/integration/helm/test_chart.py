"""The chart's templates, rendered by helm and read by rusd's own flag parsers.

Kubernetes does not run here: `make helm-lab` installs the chart.
"""

import json
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
import yaml
from cryptography import x509

import rusd
from cluster.helm.generate import CHART, generated_files
from rusd.cli.archive import restore as restore_archive
from rusd.cli.ctl.snapshot import restore as restore_snapshot
from rusd.cli.ctl.statefulset import init, scale
from rusd.config.validate import check_bootstrap
from rusd.tls.chain import matches_host
from tests.support.helm.api_server import cluster_flags
from tests.support.helm.rendered import NAMESPACE, Manifest, Resources
from tests.support.programs import run_command

_DOMAIN = f"db-rusd-headless.{NAMESPACE}.svc.cluster.local"
_TLS = "auth.client.secureTransport=true,auth.peer.secureTransport=true"
_MUTUAL_TLS = "auth.client.secureTransport=true,auth.client.enableAuthentication=true"
_TUNNEL = 15008  # of Istio's ambient mode
_RUSD_IMAGE = "etcd.image.registry=example.com,etcd.image.repository=rusd,etcd.image.tag="

Render = Callable[..., Resources]


def template(
    helm: Path, chart: Path, *args: str, release: str = "db", code: int = 0, existing: Any = ()
) -> str:
    """Returns the output of `helm template`. An argument that is not a flag is for --set.

    The chart sees a cluster with the resources `existing`. With None it sees none, as in Argo CD.
    """
    options = [each if each.startswith("--") else f"--set={each}" for each in args]
    with ExitStack() as stack:
        if existing is not None:
            directory = Path(stack.enter_context(TemporaryDirectory()))
            options += stack.enter_context(cluster_flags(dict(existing), NAMESPACE, directory))
        result = run_command(helm, "template", release, chart, "-n", NAMESPACE, *options, code=code)
    return result.stderr if code else result.stdout


@pytest.fixture(scope="module")
def render(helm: Path) -> Render:
    return lambda *args, **options: Resources(template(helm, CHART, *args, **options))


@pytest.fixture(scope="module")
def defaults(render: Render) -> Resources:
    return render()


@pytest.fixture(scope="module")
def parent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A chart that depends on ours under the alias etcd."""
    directory = tmp_path_factory.mktemp("chart") / "parent"
    shutil.copytree(Path(__file__).with_name("parent"), directory)
    shutil.copytree(CHART, directory / "charts" / "rusd")
    return directory


def container_of(
    resources: Resources, kind: str = "StatefulSet", name: str = "db-rusd"
) -> Manifest:
    container: Manifest = resources.pod(kind, name)["spec"]["containers"][0]
    return container


def selects(selector: dict[str, str], pod: Manifest) -> bool:
    return bool(selector.items() <= pod["metadata"]["labels"].items())


def mounted_file(resources: Resources, pod: Manifest, path: str, field: str = "containers") -> Any:
    """Returns the name of the Secret and the key that a pod's first container has at `path`."""
    directory, _, key = path.rpartition("/")
    mounts = pod["spec"][field][0]["volumeMounts"]
    (mount,) = (each for each in mounts if each["mountPath"] == directory)
    assert "subPath" not in mount, "such a mount is never updated"
    (volume,) = (each for each in pod["spec"]["volumes"] if each["name"] == mount["name"])
    name = volume["secret"]["secretName"]
    assert ("Secret", name) not in resources or resources.secret(name, key)
    return name, key


def test_chart_passes_lint(helm: Path) -> None:
    run_command(helm, "lint", "--strict", CHART)


def test_generated_files_are_current(helm: Path) -> None:
    outdated = [path for path, text in generated_files(helm).items() if path.read_text() != text]
    assert outdated == [], "run `make chart-files`"


def test_chart_has_the_version_of_rusd() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == rusd.__version__


def test_defaults_are_three_protected_members_with_compaction(defaults: Resources) -> None:
    config = defaults.config("db-rusd-1")
    check_bootstrap(config)
    assert [each.peer_urls[0].host for each in config.initial_cluster] == [
        f"db-rusd-{ordinal}.{_DOMAIN}" for ordinal in range(3)
    ]
    assert config.auto_compaction_period == 3600
    assert defaults["StatefulSet", "db-rusd"]["spec"]["replicas"] == 3
    pod = defaults.pod("StatefulSet", "db-rusd")
    budget = defaults["PodDisruptionBudget", "db-rusd"]
    assert selects(budget["spec"]["selector"]["matchLabels"], pod)
    spread = pod["spec"]["topologySpreadConstraints"][0]
    assert spread["topologyKey"] == "kubernetes.io/hostname"
    assert selects(spread["labelSelector"]["matchLabels"], pod)
    assert config.root_password == defaults.secret("db-rusd", "etcd-root-password").decode() != ""


@pytest.mark.parametrize(
    "resource", [("StatefulSet", "db-rusd"), ("Job", "db-rusd-scale"), ("Pod", "db-rusd-test")]
)
def test_pods_are_restricted_and_only_members_are_selected(
    defaults: Resources, resource: tuple[str, str]
) -> None:
    pod = defaults.pod(*resource)
    assert pod["spec"]["securityContext"]["runAsNonRoot"]
    assert container_of(defaults, *resource)["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }
    for service in ("db-rusd", "db-rusd-headless"):
        selector = defaults["Service", service]["spec"]["selector"]
        assert selects(selector, pod) == (resource[0] == "StatefulSet")


def scale_flags(container: dict[str, Any]) -> dict[str, Any]:
    """Returns the flags of the scale hook's command, including the global ones."""
    return scale.make_context("scale", container["args"][2:]).params


def test_scaling_runs_the_hook_and_does_not_restart_pods(render: Render) -> None:
    restore = "startFromArchive.enabled=true,startFromArchive.url=s3://a/b"
    three = render(restore)
    five = render(restore, "replicaCount=5")
    assert five.pod("StatefulSet", "db-rusd") == three.pod("StatefulSet", "db-rusd")
    hook = five["Job", "db-rusd-scale"]["metadata"]["annotations"]["helm.sh/hook"]
    assert hook == "pre-upgrade,pre-rollback"
    container = container_of(five, "Job", "db-rusd-scale")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in three.environment(container, "hook").items():  # not upgraded yet
            patch.setenv(name, value)
        flags = scale_flags(container)
    assert (flags["current_replicas"], flags["replicas"]) == (3, 5)
    assert flags["peer_url"] == flags["current_peer_url"]
    assert (
        flags["peer_url"].format(4) == five.config("db-rusd-4").initial_advertise_peer_urls[0].text
    )


def test_zero_replicas_have_no_hook(render: Render, defaults: Resources) -> None:
    resources = render("replicaCount=0,readReplicas.replicaCount=2")
    assert not any(kind == "Job" for kind, _ in resources)
    for name in ("db-rusd", "db-rusd-replica"):
        assert resources["StatefulSet", name]["spec"]["replicas"] == 0
    assert resources.pod("StatefulSet", "db-rusd") == defaults.pod("StatefulSet", "db-rusd")


def test_generated_certificates_cover_the_names_and_separate_peers(render: Render) -> None:
    resources = render(_TLS, "auth.client.enableAuthentication=true,extraDnsNames={db.example.com}")
    config = resources.config("db-rusd-0")
    pod = resources.pod("StatefulSet", "db-rusd")

    def certificate(path: str) -> x509.Certificate:
        return x509.load_pem_x509_certificate(resources.secret(*mounted_file(resources, pod, path)))

    server = certificate(config.cert_file)
    peer = certificate(config.peer_cert_file)
    services = ("db-rusd", f"db-rusd.{NAMESPACE}.svc.cluster.local", "db.example.com", "127.0.0.1")
    assert all(matches_host(server, host) for host in (f"db-rusd-6.{_DOMAIN}", *services))
    assert matches_host(peer, f"db-rusd-6.{_DOMAIN}")
    assert (peer.subject.rfc4514_string().removeprefix("CN="),) == config.peer_cert_allowed_cn
    client = x509.load_pem_x509_certificate(resources.secret("db-rusd-client-tls", "tls.crt"))
    for each in (server, client):
        each.verify_directly_issued_by(certificate(config.trusted_ca_file))
    peer.verify_directly_issued_by(certificate(config.peer_trusted_ca_file))
    assert peer.issuer != client.issuer
    hook = resources.environment(container_of(resources, "Job", "db-rusd-scale"), "hook")
    for name in ("ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"):
        mounted_file(resources, resources.pod("Job", "db-rusd-scale"), hook[name])


def test_existing_secret_and_cert_manager_each_supply_a_port(render: Render) -> None:
    resources = render(
        _TLS,
        "auth.client.existingSecret=mine,certManager.enabled=true,certManager.issuerRef.name=ca",
    )
    config = resources.config("db-rusd-0")
    pod = resources.pod("StatefulSet", "db-rusd")
    assert mounted_file(resources, pod, config.key_file) == ("mine", "key.pem")
    assert not config.trusted_ca_file, "it would make client certificates mandatory"
    assert {key for key in resources if key[0] in ("Secret", "Certificate")} == {
        ("Secret", "db-rusd"),
        ("Certificate", "db-rusd-peer"),
    }
    request = resources["Certificate", "db-rusd-peer"]["spec"]
    assert mounted_file(resources, pod, config.peer_key_file) == (request["secretName"], "tls.key")
    assert (request["commonName"],) == config.peer_cert_allowed_cn
    assert {"server auth", "client auth"} <= set(request["usages"])


@pytest.mark.parametrize(
    ("values", "pattern"),
    [
        ("auth.rbac.create=true", r"\w{32}"),
        ("auth.rbac.rootPassword=s3cret", "s3cret"),
        ("auth.rbac.enabled=false", r"\w{32}"),  # Bitnami's chart has authentication then
        ("auth.rbac.allowNoneAuthentication=false", r"\w{32}"),
        ("auth.rbac.create=false,auth.rbac.enabled=true", r"\w{32}"),
    ],
)
def test_root_password_reaches_members_and_hook(render: Render, values: str, pattern: str) -> None:
    resources = render(values)
    password = resources.secret("db-rusd", "etcd-root-password").decode()
    assert re.fullmatch(pattern, password)
    member = resources.environment(container_of(resources), "db-rusd-0")
    hook = resources.environment(container_of(resources, "Job", "db-rusd-scale"), "hook")
    assert resources.config("db-rusd-0").root_password == password
    assert "ALLOW_NONE_AUTHENTICATION" not in member
    assert member["ETCDCTL_USER"] == hook["ETCDCTL_USER"] == f"root:{password}"


def test_nothing_is_generated_without_access_to_the_cluster(helm: Path, parent: Path) -> None:
    given = "auth.rbac.rootPassword=given"
    for values, message in (
        ("replicaCount=3", "A root password cannot be generated"),
        ("auth.rbac.create=true", "A root password cannot be generated"),
        (f"{given},auth.client.secureTransport=true", "Set auth.client.existingSecret"),
        (f"{given},auth.peer.secureTransport=true", "Set auth.peer.existingSecret"),
    ):
        assert message in template(helm, CHART, values, code=1, existing=None)
    assert template(helm, CHART, given, existing=None) == template(helm, CHART, given)
    options = (f"--values={parent}/apisix.yaml", _RUSD_IMAGE, "etcd.auth.rbac.create=true")
    text = template(helm, parent, *options, existing=None)
    assert "# Secret db-etcd with the key etcd-root-password. Create it" in text
    assert not any(kind == "Secret" for kind, _ in Resources(text))


def test_generated_secrets_are_kept(helm: Path, render: Render) -> None:
    first = render(_TLS)
    assert render(_TLS, existing=first) == first
    for (kind, _), each in first.items():
        assert kind != "Secret" or each["metadata"]["annotations"]["helm.sh/resource-policy"]
    changed = first
    for password in ("typo", "new"):
        changed = render(f"auth.rbac.rootPassword={password}", existing=changed)
        assert changed.secret("db-rusd", "etcd-root-password") == password.encode()
        kept = changed.secret("db-rusd", "generated-root-password")
        assert kept == first.secret("db-rusd", "etcd-root-password")
    del first["Secret", "db-rusd-client-tls"]
    assert "One of the Secrets" in template(helm, CHART, _TLS, code=1, existing=first)


@pytest.mark.soak
def test_existing_data_gets_no_new_password(
    helm: Path, render: Render, defaults: Resources
) -> None:
    members = ("StatefulSet", "db-rusd")
    labels = defaults[members]["spec"]["selector"]["matchLabels"]
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"labels": labels}}
    left = {("PersistentVolumeClaim", "data-db-rusd-0"): claim}
    for existing, message in (
        ({members: defaults[members]}, "Secret and key db-rusd/etcd-root-password"),
        (defaults | render("auth.rbac.existingSecret=own"), "Secret and key own/"),
        (left, "is left from an earlier release"),
    ):
        assert message in template(helm, CHART, code=1, existing=existing)
        render("auth.rbac.rootPassword=known", existing=existing)
    render("auth.rbac.create=true", existing=left | render("auth.rbac.create=false"))


def test_templates_in_credentials_are_expanded(render: Render) -> None:
    resources = render(
        "global.mine=real",
        "--set-literal=auth.rbac.rootPassword={{ .Values.global.mine }}",
        "--set-literal=auth.rbac.existingSecret={{ .Values.global.unset }}",
        "--set-literal=image.pullSecrets[0]={{ .Values.global.mine }}",
    )
    assert resources.config("db-rusd-0").root_password == "real"
    assert resources.pod("StatefulSet", "db-rusd")["spec"]["imagePullSecrets"] == [{"name": "real"}]


def restore_arguments(resources: Resources) -> list[str]:
    """Returns the rusd command that the init container of db-rusd-1 runs if it has no data."""
    (container,) = resources.pod("StatefulSet", "db-rusd")["spec"]["initContainers"]
    flags = init.parse_arguments(resources.arguments(container, "db-rusd-1")[2:])
    assert flags["data_dir"] == resources.config("db-rusd-1").data_dir
    assert flags["ready_urls"].split(",")[2] == f"http://db-rusd-2.{_DOMAIN}:2381/readyz"
    return list(flags["args"])


def test_archive_and_restore_from_another_archive(render: Render) -> None:
    resources = render(
        "archive.url=s3://backups/new,archive.keySecret=new-key,archive.credentialsSecret=aws",
        "startFromArchive.enabled=true,startFromArchive.url=s3://backups/old",
        "--set-json=startFromArchive.at=12000000",
        "startFromArchive.keySecret=old-key",
    )
    config = resources.config("db-rusd-1")
    pod = resources.pod("StatefulSet", "db-rusd")
    assert config.archive_url == "s3://backups/new"
    assert mounted_file(resources, pod, config.archive_key_file) == ("new-key", "archive.key")
    for field in ("containers", "initContainers"):
        assert pod["spec"][field][0]["envFrom"] == [{"secretRef": {"name": "aws"}}]
    arguments = restore_arguments(resources)
    assert arguments[:2] == ["archive", "restore"]
    flags = restore_archive.make_context("restore", arguments[2:]).params
    assert (flags["url"], flags["at"]) == ("s3://backups/old", "12000000")
    assert mounted_file(resources, pod, flags["key_file"], "initContainers")[0] == "old-key"


@pytest.mark.parametrize("bump", [None, 0, 10**9])
def test_restore_from_a_snapshot_creates_the_pods_member(render: Render, bump: int | None) -> None:
    resources = render(
        "startFromSnapshot.enabled=true,startFromSnapshot.existingClaim=backups",
        "startFromSnapshot.snapshotFilename=etcd.db",
        *([] if bump is None else [f"startFromSnapshot.bumpRevision={bump}"]),
    )
    arguments = restore_arguments(resources)
    config = resources.config("db-rusd-1")
    assert arguments[:2] == ["snapshot", "restore"]
    flags = restore_snapshot.parse_arguments(arguments[2:])
    assert flags["args"] == ("/etc/rusd/restore/etcd.db",)
    assert (flags["bump_revision"], flags["mark_compacted"]) == (bump, bool(bump))
    assert (flags["name"], flags["data_dir"]) == (config.name, config.data_dir)
    assert flags["initial_advertise_peer_urls"] == config.initial_advertise_peer_urls[0].text
    volume = resources.pod("StatefulSet", "db-rusd")["spec"]["volumes"][-1]
    assert volume["persistentVolumeClaim"] == {"claimName": "backups", "readOnly": True}


def test_standby_uses_the_sources_credentials(render: Render) -> None:
    resources = render(
        "standby.enabled=true,standby.endpoints={https://a:2379,https://b:2379}",
        "standby.forwardWrites=true,standby.passwordSecret=old,auth.rbac.rootPassword=same",
        "standby.tlsSecret=old-tls,standby.certFilename=c.pem,standby.certKeyFilename=k.pem",
    )
    pod = resources.pod("StatefulSet", "db-rusd")
    config = resources.config("db-rusd-0")
    assert list(map(str, config.standby_of)) == ["https://a:2379", "https://b:2379"]
    assert config.standby_forward_writes
    assert (config.standby_user, config.root_password) == ("root", "same")
    assert mounted_file(resources, pod, config.standby_password_file) == (
        "old",
        "etcd-root-password",
    )
    files = (config.standby_cacert, config.standby_cert, config.standby_key)
    assert [mounted_file(resources, pod, each) for each in files] == [
        ("old-tls", key) for key in ("ca.crt", "c.pem", "k.pem")
    ]


def test_standby_gets_no_generated_password(helm: Path, render: Render) -> None:
    standby = "standby.enabled=true,standby.endpoints={http://a:2379}"
    assert not any(kind == "Secret" for kind, _ in render(standby))
    assert "has the source's users" in template(
        helm, CHART, standby, "auth.rbac.create=true", code=1
    )


def test_read_replicas_join_and_have_a_service_of_their_own(render: Render) -> None:
    resources = render("readReplicas.replicaCount=2")
    config = resources.config("db-rusd-replica-1")
    pod = resources.pod("StatefulSet", "db-rusd-replica")
    assert config.read_replica
    assert config.join[0].host == f"db-rusd.{NAMESPACE}.svc.cluster.local"
    for service, expected in (("", False), ("-replica", True), ("-headless", True)):
        assert (
            selects(resources["Service", f"db-rusd{service}"]["spec"]["selector"], pod) == expected
        )
    budget = resources["PodDisruptionBudget", "db-rusd"]
    assert not selects(budget["spec"]["selector"]["matchLabels"], pod)
    flags = scale_flags(container_of(resources, "Job", "db-rusd-scale"))
    assert flags["read_replicas"] == 2
    assert flags["read_replica_peer_url"].format(1) == config.initial_advertise_peer_urls[0].text


@pytest.mark.parametrize(
    "feature", ["archive.url=s3://a/b", "standby.enabled=true,standby.endpoints={http://a:2379}"]
)
def test_read_replicas_have_the_voters_space_quota(render: Render, feature: str) -> None:
    quota = '--set-json=extraEnvVars=[{"name": "ETCD_QUOTA_BACKEND_BYTES", "value": 8589934592}]'
    resources = render("readReplicas.replicaCount=1", quota, feature)
    for pod in ("db-rusd-0", "db-rusd-replica-0"):
        assert resources.config(pod).quota_backend_bytes == 8 << 30


def test_monitoring_resources_carry_the_projects_rules_and_dashboard(render: Render) -> None:
    features = ("serviceMonitor", "prometheusRule", "dashboard")
    resources = render(*(f"metrics.{each}.enabled=true" for each in features))
    monitoring = CHART.parents[2] / "rusd" / "data"
    rules = yaml.safe_load((monitoring / "rules.yml").read_text())
    assert resources["PrometheusRule", "db-rusd"]["spec"] == rules
    dashboard = resources["ConfigMap", "db-rusd-dashboard"]["data"]["rusd.json"]
    assert json.loads(dashboard) == json.loads((monitoring / "dashboard.json").read_text())
    monitor = resources["ServiceMonitor", "db-rusd"]["spec"]
    (service,) = (
        each
        for (kind, _), each in resources.items()
        if kind == "Service" and selects(monitor["selector"]["matchLabels"], each)
    )
    assert monitor["endpoints"][0]["port"] in {port["name"] for port in service["spec"]["ports"]}


@pytest.mark.parametrize(
    ("values", "for_others"),
    [
        ("replicaCount=3", {2379, 2381, _TUNNEL}),
        ("networkPolicy.allowExternal=false", set()),
        ("networkPolicy.allowExternal=false,metrics.serviceMonitor.enabled=true", {2381}),
        (_MUTUAL_TLS, {2379, _TUNNEL}),
        (f"{_MUTUAL_TLS},auth.rbac.create=false", {2379}),  # the peer port has no other guard
        (
            "networkPolicy.allowExternal=false,"
            "networkPolicy.extraIngress[0].from[0].podSelector.matchLabels.app=other",
            {2379, _TUNNEL},
        ),
    ],
)
def test_network_policy_admits_only_members_to_the_peer_port(
    render: Render, values: str, for_others: set[int]
) -> None:
    resources = render(values, "readReplicas.replicaCount=1")
    policy = resources["NetworkPolicy", "db-rusd"]["spec"]

    def open_ports(pod: Manifest) -> set[int]:
        return {
            port["port"]
            for rule in policy["ingress"]
            if all(
                "podSelector" in each and selects(each["podSelector"]["matchLabels"], pod)
                for each in rule.get("from", ())
            )
            for port in rule["ports"]
        }

    for name in "db-rusd", "db-rusd-replica":
        assert selects(policy["podSelector"]["matchLabels"], resources.pod("StatefulSet", name))
        assert open_ports(resources.pod("StatefulSet", name)) == {2379, 2380, 2381, _TUNNEL}
    for client in ("Job", "db-rusd-scale"), ("Pod", "db-rusd-test"):
        assert open_ports(resources.pod(*client)) - {2381, _TUNNEL} == {2379}
    assert open_ports({"metadata": {"labels": {"app": "other"}}}) == for_others
    assert 2381 in for_others or "169.254.7.127/32" in str(policy), "Istio's address for probes"


def test_containers_do_not_run_as_root_without_the_pods_context(render: Render) -> None:
    resources = render(
        "podSecurityContext.enabled=false,startFromArchive.enabled=true,startFromArchive.url=s3://a/b"
    )
    (restore,) = resources.pod("StatefulSet", "db-rusd")["spec"]["initContainers"]
    for each in restore, container_of(resources), container_of(resources, "Job", "db-rusd-scale"):
        context = each["securityContext"]
        assert (context["runAsNonRoot"], context["runAsUser"]) == (True, 900)
        assert context["seccompProfile"] == {"type": "RuntimeDefault"}


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--api-versions=v1", {"runAsNonRoot": True, "runAsUser": 900, "runAsGroup": 900}),
        ("--api-versions=security.openshift.io/v1", {"runAsNonRoot": True}),
        (
            "podSecurityContext.runAsUser=0,podSecurityContext.runAsNonRoot=false",
            {"runAsNonRoot": False, "runAsUser": 0, "runAsGroup": 900},
        ),
    ],
)
def test_containers_without_either_context_run_as_root_only_on_request(
    render, option, expected
) -> None:
    """Bitnami's image has a user of its own, so the same values never meant root there."""
    resources = render(
        "podSecurityContext.enabled=false,containerSecurityContext.enabled=false",
        "startFromArchive.enabled=true,startFromArchive.url=s3://a/b",
        option,
        "auth.rbac.rootPassword=given",
        existing=None,  # --api-versions has no effect with a cluster
    )
    pod = resources.pod("StatefulSet", "db-rusd")["spec"]
    assert "securityContext" not in pod
    clients = [
        container_of(resources, *each)
        for each in (("Job", "db-rusd-scale"), ("Pod", "db-rusd-test"))
    ]
    for each in (*pod["initContainers"], *pod["containers"], *clients):
        assert each["securityContext"] == expected


def test_pod_and_service_settings_are_passed_on(render: Render) -> None:
    resources = render(
        "global.imageRegistry=mirror,global.imagePullSecrets={pull},image.digest=sha256:00",
        "serviceAccount.create=true,persistence.enabled=false,nodeSelector.disk=ssd",
        "service.type=NodePort,service.nodePorts.client=30079,commonLabels.team=a",
        '--set-json=extraEnvVars=[{"name": "ETCD_LOG_LEVEL", "value": "warn"},'
        '{"name": "ETCD_QUOTA_BACKEND_BYTES", "value": 8589934592}]',
    )
    config = resources.config("db-rusd-0")
    pod = resources.pod("StatefulSet", "db-rusd")
    assert (config.log_level, config.quota_backend_bytes) == ("warn", 8 << 30)
    assert container_of(resources)["image"] == "mirror/rusd@sha256:00"
    assert pod["spec"]["imagePullSecrets"] == [{"name": "pull"}]
    assert ("ServiceAccount", pod["spec"]["serviceAccountName"]) in resources
    assert {"name": "data", "emptyDir": {}} in pod["spec"]["volumes"]
    assert pod["spec"]["nodeSelector"] == {"disk": "ssd"}
    assert resources["Service", "db-rusd"]["spec"]["ports"][0]["nodePort"] == 30079
    assert all(each["metadata"]["labels"]["team"] == "a" for each in resources.values())


def test_config_map_replaces_the_defaults_but_not_changed_values(
    render: Render, defaults: Resources
) -> None:
    known = f"auth.rbac.rootPassword={defaults.config('db-rusd-0').root_password}"
    assert render("extraEnvVarsCM=mine", known).config("db-rusd-0") == defaults.config("db-rusd-0")
    data = {"ETCD_AUTO_COMPACTION_RETENTION": "72h", "ETCD_LOG_LEVEL": "warn"}
    for values, hours in (
        ("", 72),
        (",autoCompactionRetention=", 72),
        (",autoCompactionRetention=2h", 2),
    ):
        resources = render(f"extraEnvVarsCM=mine{values}")
        resources["ConfigMap", "mine"] = {"data": data}
        config = resources.config("db-rusd-0")
        assert (config.auto_compaction_period, config.log_level) == (hours * 3600, "warn")


@pytest.mark.parametrize(
    ("mode", "api", "has_ids"),
    [
        ("force", "v1", False),
        ("", "security.openshift.io/v1", False),
        ("auto", "v1", True),
        ("disabled", "security.openshift.io/v1", True),
    ],
)
def test_openshift_assigns_the_ids(render: Render, mode: str, api: str, has_ids: bool) -> None:
    resources = render(
        f"global.compatibility.openshift.adaptSecurityContext={mode}",
        f"--api-versions={api}",
        "containerSecurityContext.runAsUser=1001",
        "startFromArchive.enabled=true,startFromArchive.url=s3://a/b",
        "auth.rbac.rootPassword=given",
        existing=None,  # --api-versions has no effect with a cluster
    )
    assert bool(re.search(r"runAsUser|runAsGroup|fsGroup\b", str(resources))) == has_ids
    assert resources.pod("StatefulSet", "db-rusd")["spec"]["securityContext"]["runAsNonRoot"]


def test_resources_are_not_merged_with_the_defaults(render: Render, defaults: Resources) -> None:
    assert container_of(defaults)["resources"]["limits"] == {"memory": "2Gi"}
    resources = render("resources.requests.memory=4Gi,preUpgradeJob.resources.limits.cpu=10m")
    assert container_of(resources)["resources"] == {"requests": {"memory": "4Gi"}}
    assert container_of(resources, "Job", "db-rusd-scale")["resources"] == {
        "limits": {"cpu": "10m"}
    }
    assert container_of(render("resourcesPreset=none"))["resources"] == {}


def test_hook_settings_are_passed_on(render: Render) -> None:
    settings = {
        "timeout": "10m",
        "annotations": {"owner": "{{ .Release.Name }}"},
        "nodeSelector": {"pool": "jobs"},
        "podSecurityContext": {"enabled": False},
        "containerSecurityContext": {"readOnlyRootFilesystem": False},
    }
    resources = render(
        f"--set-json=preUpgradeJob={json.dumps(settings)}",
        "nodeSelector.disk=ssd,affinity.nodeAffinity.a=b,affinity.podAntiAffinity.c=d",
    )
    job = resources["Job", "db-rusd-scale"]
    pod = resources.pod("Job", "db-rusd-scale")["spec"]
    assert job["metadata"]["annotations"]["owner"] == "db"
    assert job["spec"]["activeDeadlineSeconds"] == 780
    assert (pod["nodeSelector"], list(pod["affinity"])) == ({"pool": "jobs"}, ["nodeAffinity"])
    assert "securityContext" not in pod
    assert pod["containers"][0]["securityContext"]["runAsNonRoot"]
    assert pod["containers"][0]["securityContext"]["readOnlyRootFilesystem"] is False
    assert container_of(resources)["securityContext"]["readOnlyRootFilesystem"]


@pytest.mark.parametrize(
    ("value", "trusted"),
    [("caFilename=", "cert.pem"), ("caFilename=a", "a"), ("enableAuthentication=true", "ca.crt")],
)
def test_existing_secret_needs_a_ca_only_for_mutual_tls(
    render: Render, value: str, trusted: str
) -> None:
    resources = render(_TLS, f"auth.client.existingSecret=mine,auth.client.{value}")
    hook = resources.environment(container_of(resources, "Job", "db-rusd-scale"), "hook")
    assert hook["ETCDCTL_CACERT"] == f"/etc/rusd/client/{trusted}"
    is_mutual = trusted != "cert.pem"
    assert resources.config("db-rusd-0").trusted_ca_file == hook["ETCDCTL_CACERT"] * is_mutual
    assert ("ETCDCTL_CERT" in hook) == is_mutual


def test_values_that_cannot_be_honoured_are_all_reported(helm: Path) -> None:
    problems = {
        "replicaCount=4": "replicaCount must be 0, 1, 3, 5 or 7",
        "disasterRecovery.enabled=true": "disasterRecovery.enabled is not supported: use archive",
        "service.peerPort=2381": "service.peerPort is not supported",
        "extraEnvVars[0].name=ETCD_INITIAL_CLUSTER": "must not set ETCD_INITIAL_CLUSTER",
        "auth.tls.enabled=true": "needs auth.client.secureTransport",
        "auth.rbac.allowNoneAuthentication=false,auth.rbac.create=false": "needs auth.rbac.create",
        "certManager.enabled=true": "needs certManager.issuerRef.name",
        "preUpgradeJob.enabled=false": "preUpgradeJob.enabled cannot be false",
        "replicas=5": "- replicas is unknown",
        "persistence.enable=false": "persistence.enable is unknown",
        "metrics.serviceMonitor.scheme=https": "metrics.serviceMonitor.scheme is unknown",
        "preUpgradeJob.resourcesPreset=large": "use preUpgradeJob.resources",
        r"preUpgradeJob.annotations.helm\.sh/hook=post-upgrade": "must not set helm.sh/hook",
        r"podLabels.app\.kubernetes\.io/component=db": "podLabels must not set",
        "extraDnsNames={a}": "extraDnsNames needs",
        "auth.peer.allowedCommonName=a": "needs auth.peer.existingSecret",
        "service.port=2379,service.ports.client=80": "service.ports.client differ",
        "persistence.accessMode=a,persistence.accessModes={b}": "accessModes differ",
        "pdb.maxUnavailable=0": "pdb.maxUnavailable cannot be 0",
        "standby.enabled=true": "needs standby.endpoints",
        "startFromArchive.enabled=true": "exclude each other",
        f"fullnameOverride={'x' * 53}": "the limit is 52 characters",
    }
    error = template(helm, CHART, *problems, code=1)
    assert [text for text in problems.values() if text not in error] == []


def test_misspelled_auth_values_are_rejected(helm: Path) -> None:
    typos = ("auth.rbca", "auth.rbac.rootPasword", "auth.client.tls", "auth.peer.secureTransprt")
    error = template(helm, CHART, *(f"{each}=x" for each in typos), code=1)
    assert [each for each in typos if f"- {each} is unknown" not in error] == []


def test_subchart_allows_the_parents_own_auth_values(helm: Path, parent: Path) -> None:
    own = "etcd.auth.rbac.user=root,etcd.auth.realm=a,etcd.auth.peer.useAutoTLS=true"
    error = template(helm, parent, _RUSD_IMAGE, own, "etcd.auth.client.tls=true", code=1)
    assert re.findall(r"\n- (\S+)", error) == ["etcd.auth.client.tls"]


def test_notes_warn_about_an_open_peer_port_with_authentication(helm: Path, tmp_path: Path) -> None:
    def warns(*values: str) -> bool:
        options = [f"--set={each}" for each in values]
        with cluster_flags({}, "default", tmp_path) as flags:
            notes = run_command(helm, "install", "db", CHART, *flags, *options).stdout
        return "The peer port" in notes

    mutual = "auth.client.secureTransport=true,auth.client.enableAuthentication=true"
    no_policy, no_password = "networkPolicy.enabled=false", "auth.rbac.create=false"
    assert warns(mutual, no_policy, no_password)
    assert not warns(mutual, no_policy, no_password, _TLS)
    assert not warns(mutual, no_policy)
    assert not warns(mutual, no_password)


def test_schema_rejects_a_wrong_type_and_a_misspelled_restore_point(helm: Path) -> None:
    error = template(helm, CHART, "replicaCount=three", "startFromArchive.time=14:32", code=1)
    assert "replicaCount" in error
    assert "time" in error


@pytest.mark.parametrize("application", ["apisix", "milvus"])
def test_parents_etcd_image_is_rejected_with_the_override(
    helm: Path, parent: Path, application: str
) -> None:
    error = template(helm, parent, f"--values={parent / application}.yaml", code=1)
    assert "set etcd.image.registry, etcd.image.repository and etcd.image.tag" in error
    assert error.count("\n- ") == 1, "every other value is honoured"


@pytest.mark.parametrize(
    ("release", "values", "name"),
    [
        ("gateway", "", "gateway-etcd"),
        ("my-etcd-app", "", "my-etcd-app"),
        ("gateway", ",etcd.fullnameOverride=store", "store"),
    ],
)
def test_subchart_has_the_names_that_apisix_computes(
    helm: Path, parent: Path, release: str, values: str, name: str
) -> None:
    options = (f"--values={parent}/apisix.yaml", _RUSD_IMAGE, f"etcd.auth.rbac.create=true{values}")
    resources = Resources(template(helm, parent, *options, release=release))
    (container,) = resources.pod("StatefulSet", name)["spec"]["containers"]
    member = f"{name}-0.{name}-headless.{NAMESPACE}.svc.cluster.local:2379"
    assert resources["ConfigMap", "connection"]["data"] == {
        "service": f"{name}.{NAMESPACE}.svc.cluster.local:2379",
        "member": member,
        "secret": name,
        "key": "etcd-root-password",
    }
    variables = resources.environment(container, f"{name}-0")
    assert variables["ETCD_ADVERTISE_CLIENT_URLS"] == f"http://{member}"
    assert resources["StatefulSet", name]["spec"]["serviceName"] == f"{name}-headless"
    assert resources["Service", name]["spec"]["ports"][0]["port"] == 2379
    assert resources.secret(name, "etcd-root-password")
    assert "securityContext" not in container


def test_subchart_honours_the_values_of_milvus(helm: Path, parent: Path) -> None:
    resources = Resources(template(helm, parent, f"--values={parent}/milvus.yaml", _RUSD_IMAGE))
    config = resources.config("db-etcd-0")
    container = container_of(resources, name="db-etcd")
    assert (config.auto_compaction_revisions, config.quota_backend_bytes) == (1000, 4 << 30)
    assert (config.heartbeat_interval, config.election_timeout) == (0.5, 2.5)
    assert container["image"] == f"example.com/rusd:{rusd.__version__}"
    assert container["readinessProbe"]["periodSeconds"] == 20
    assert not any(kind in ("Secret", "PodDisruptionBudget") for kind, _ in resources)
    (claim,) = resources["StatefulSet", "db-etcd"]["spec"]["volumeClaimTemplates"]
    assert claim["spec"] == {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "10Gi"}},
    }
