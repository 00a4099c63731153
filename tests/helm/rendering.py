"""Checks that need only Helm: refused values, the effect of accepted ones, and what an upgrade must not change.

`make test-compat` runs this module as a program.
"""

import json
import tempfile
from functools import partial
from pathlib import Path

from lib.common import CHART, Json, check, check_refused, run

from .release import NAME

BALANCER = "service.type=LoadBalancer,service.loadBalancerSourceRanges={192.0.2.0/24}"
MOUNT = "extraVolumes[0].name=a,extraVolumeMounts[0].name=a,extraVolumeMounts[0].mountPath"
CLAIM = f"extraVolumes[0].persistentVolumeClaim.claimName=a,{MOUNT}"
EMPTY_DIR = f"extraVolumes[0].emptyDir.medium=,{MOUNT}"
CLIENT_CERTIFICATES = "tls.client.enabled=true,tls.client.requireCertificate=true"
PLAINTEXT = "tls.client.enabled=false"
CERT_MANAGER = "tls.certManager.enabled=true,tls.certManager.issuerRef.name=ca"
STANDBY = "standby.enabled=true,auth.existingSecret=root"
OF_ENDPOINTS = f"{STANDBY},standby.endpoints={{https://localhost:1,https://localhost:2}}"
# The argument of `--set`, and a part of the message that refuses it.
REFUSED = [
    ("replicaCount=2", "must be 1, 3, 5 or 7"),
    ("replicaCount=0", "must be 1, 3, 5 or 7"),
    ("replicaCount=9", "must be 1, 3, 5 or 7"),
    ("replicaCount=three", "want integer"),
    ("replicas=3", "'replicas' not allowed"),
    ("tls.client.enable=true", "'enable' not allowed"),
    ("auth.enabled=no", "want boolean"),
    ("persistence.size=16", "want string"),
    ("persistence.size=16GB", "does not match pattern"),
    ("resources.limit.memory=1Gi", "'limit' not allowed"),
    ("archive.url=/backups", "does not match pattern"),
    ("archive.retention=30ms", "does not match pattern"),
    ("archive.autoRestore=true", "need archive.url or archive.existingClaim"),
    ("archive.existingClaim=a,archive.recipients={age1a},archive.autoRestore=true", "no private key"),
    (f"{PLAINTEXT},tls.client.existingSecret=a", "need tls.client.enabled=true"),
    ("tls.client.enabled=true,tls.client.requireCertificate=true", "needs a CA"),
    ("tls.certManager.enabled=true", "needs tls.certManager.issuerRef.name"),
    ("extraArgs={--initial-cluster-state=new}", "must not contain --initial-cluster-state"),
    ("extraArgs={--force-new-cluster}", "must not contain --force-new-cluster"),
    ("extraArgs={--force-new-cluster=1}", "run `dipperctl recover`"),
    ("extraArgs={-force-new-cluster}", "does not match pattern"),
    ("extraArgs={$(FLAG)}", "does not match pattern"),
    ("extraArgs={--config-file=/a}", "must not contain --config-file"),
    ("extraEnv[0].name=ETCD_FORCE_NEW_CLUSTER,extraEnv[0].value=t", "run `dipperctl recover`"),
    ("extraEnv[0].name=DIPPER_FORCE_NEW_CLUSTER,extraEnv[0].value=t", "run `dipperctl recover`"),
    ("extraEnv[0].name=ETCD_FORCE_NEW_CLUSTER,extraEnv[0].valueFrom.secretKeyRef.key=a", "run `dipperctl recover`"),
    ("extraEnv[0].name=ETCD_CONFIG_FILE,extraEnv[0].value=/a", "must not contain ETCD_CONFIG_FILE"),
    ("extraEnv[0].name=ETCD_DATA_DIR,extraEnv[0].value=/a", "must not contain ETCD_DATA_DIR"),
    ("restore.existingClaim=a,restore.path=a", "run `dipperctl restore`"),
    ("restore.bumpAbove=1", "run `dipperctl restore`"),
    ("zoneFromNode=a", "want boolean"),
    ("zoneFromNode=true,extraArgs={--zone=a}", "must not contain --zone"),
    (r"zoneFromNode=true,podLabels.topology\.kubernetes\.io/zone=a", "must come from the node"),
    ("fullnameOverride=a.b", "cannot be the name of a Service"),
    # The values for Argo CD, which cannot see whether the release runs without client TLS.
    ("auth.existingSecret=a,tls.peer.existingSecret=a", "Set tls.client.enabled"),
    ("auth.enabled=false,tls.peer.enabled=false,join.existingSecret=a", "Set tls.client.enabled"),
    (f"auth.existingSecret=a,{CERT_MANAGER}", "Set tls.client.enabled"),
    # Values without an effect.
    ("enabled=false", "`condition` of a dependency"),
    ("global.storageClass=a", "set persistence.storageClass"),
    ("global.defaultStorageClass=a", "set persistence.storageClass"),
    ("join.existingSecret=a", "only with tls.peer.enabled=false"),
    ("auth.existingSecretKey=a", "needs auth.existingSecret"),
    ("tls.peer.enabled=false,join.existingSecretKey=a", "needs join.existingSecret"),
    ("archive.retention=7d", "need archive.url or archive.existingClaim"),
    ("tls.certManager.issuerRef.name=a", "needs tls.certManager.enabled=true"),
    (f"{CERT_MANAGER},{PLAINTEXT},tls.peer.existingSecret=a", "needs a port that has TLS"),
    (f"{PLAINTEXT},tls.client.extraDnsNames={{a}}", "needs tls.client.enabled=true"),
    ("tls.client.enabled=true,tls.client.existingSecret=a,tls.client.extraDnsNames={a}", "cannot add names"),
    ("tls.client.enabled=true,tls.client.extraDnsNames={192.0.2.1}", "does not match pattern"),
    ("serviceAccount.create=false", "needs serviceAccount.name"),
    ("serviceAccount.create=false,serviceAccount.name=a,serviceAccount.annotations.a=b", "cannot apply"),
    ("service.nodePort=30379", "need service.type=NodePort"),
    ("service.externalTrafficPolicy=Local", "need service.type=NodePort"),
    ("service.loadBalancerSourceRanges={192.0.2.0/24}", "needs service.type=LoadBalancer"),
    ("extraEnv[0].name=DIPPER_LOG_LEVEL", "Rename it to ETCD_LOG_LEVEL"),
    ("extraEnv[0].name=etcd_log_level", "Rename it to ETCD_LOG_LEVEL"),
    ("extraVolumes[0].name=data", "the member's claim"),
    # Flags, mounts and labels that contradict the chart.
    ("extraArgs={--check}", "would exit"),
    (f"{PLAINTEXT},extraArgs={{--client-cert-auth}}", "needs tls.client.enabled=true"),
    ("extraArgs={--auto-tls}", "the chart generates certificates"),
    ("extraArgs={--experimental-peer-skip-client-san-verification=false}", "the chart sets this flag"),
    ("tls.peer.enabled=false,extraEnv[0].name=ETCD_PEER_TRUSTED_CA_FILE", "needs tls.peer.enabled=true"),
    ("auth.enabled=false,extraArgs={--initial-root-password-file=/a}", "set auth.enabled"),
    ("archive.url=s3://localhost,archive.autoRestore=true,extraArgs={--backup-recipients-file=/a}", "no private key"),
    ("extraEnv[0].name=ETCD_LOG_LEVEL,extraArgs={--log-level=info}", "set only one of --log-level"),
    ("extraEnv[0].name=POD_NAME", "must not contain POD_NAME"),
    (f"{CLAIM}=/var/lib/dipper/data/", "would hide"),
    (f"{CLAIM}=/etc/dipper/cluster/members", "would hide"),
    (r"podLabels.app\.kubernetes\.io/name=a", "which the chart sets"),
    (r"commonLabels.app\.kubernetes\.io/instance=a", "which the chart sets"),
    (r"commonLabels.app\.kubernetes\.io/component=a", "which the chart sets"),
    (r"zoneFromNode=true,commonLabels.topology\.kubernetes\.io/zone=a", "must come from the node"),
    # Data that a new pod would lack.
    ("extraArgs={--wal-dir=/tmp/wal}", "outlives the pod"),
    ("extraArgs={--wal-dir=/var/lib/dipper/data/wal}", "inside the data directory"),
    ("extraArgs={--wal-dir=/var/lib/dipper/../../../tmp/wal}", "outlives the pod"),
    ("extraArgs={--wal-dir=/var/lib/dipper-wal}", "outlives the pod"),
    ("extraEnv[0].name=ETCD_WAL_DIR,extraEnv[0].value=/tmp/wal", "outlives the pod"),
    ("extraEnv[0].name=ETCD_WAL_DIR,extraEnv[0].valueFrom.secretKeyRef.key=a", "outlives the pod"),
    (f"{EMPTY_DIR}=/var/lib/dipper/a,extraArgs={{--wal-dir=/var/lib/dipper/a}}", "outlives the pod"),
    ("extraArgs={--backup-dir=/tmp}", "outlives the pod"),
    ("extraArgs={--backup-to=/mnt/archive}", "outlives the pod"),
    ("extraArgs={--backup-to=/var/lib/dipper/archive}", "must share the archive"),
    # Limits.
    ("resources.limits.memory=512Mi", "resources.requests.memory (1Gi) exceeds"),
    ("resources.limits.memory=1G", "exceeds"),
    ("resources.limits.memory=1073741823", "exceeds"),
    ("resources.requests.memory=3e9", "exceeds"),
    ("resources.limits.cpu=0.2", "resources.requests.cpu (250m) exceeds"),
    ("resources.requests.cpu=2,resources.limits.cpu=1999m", "exceeds"),
    ("resources.requests.ephemeral-storage=1Ti,resources.limits.ephemeral-storage=1099G", "exceeds"),
    ("extraArgs={--memory-budget=4GiB}", "--memory-budget (4GiB) exceeds"),
    ("terminationGracePeriodSeconds=14", "needs 15 s"),
    ("terminationGracePeriodSeconds=0", "needs 15 s"),
    ("extraArgs={--drain-delay=1s,--drain-delay=25.1s}", "needs 31 s"),
    ("extraEnv[0].name=ETCD_DRAIN_DELAY,extraEnv[0].value=1m30s", "needs 95 s"),
    # Standbys.
    (STANDBY, "exactly one of"),
    (f"{OF_ENDPOINTS},standby.archiveClaim=a", "exactly one of"),
    (f"{OF_ENDPOINTS},standby.clientCertificate=true", "needs standby.tlsSecret"),
    (f"{OF_ENDPOINTS},standby.identitySecret=a", "needs standby.archiveUrl"),
    (f"{STANDBY},standby.archiveClaim=a,standby.tlsSecret=a", "needs standby.endpoints"),
    (f"{OF_ENDPOINTS},standby.extraArgs={{--end}}", "must not contain --end"),
    (f"{OF_ENDPOINTS},archive.existingClaim=a,archive.autoRestore=true", "once the standby is open"),
    ("standby.enabled=true,standby.archiveClaim=a", "password of the source's root"),
    # Services that are unreachable or open.
    ("service.type=LoadBalancer", "List the clients' addresses"),
    ("service.type=NodePort", "Add an ipBlock"),
    (f"service.externalTrafficPolicy=Cluster,{BALANCER}", "Add an ipBlock"),
    ("auth.enabled=false,service.type=LoadBalancer,service.loadBalancerSourceRanges={::/0}", "every address"),
]
# Values at the edge of those checks.
ACCEPTED = [
    "resources.limits.memory=1024Mi,resources.limits.cpu=0.25",
    "resources.limits.memory=1073741824,extraArgs={--memory-budget=512MiB}",
    "resources=null",
    "restore.existingClaim=,restore.path=,restore.bumpAbove=0",
    "extraArgs={--await-restore}",
    "extraArgs={--drain-delay=25s,--wal-dir=/var/lib/dipper/wal,--backup-to=s3://localhost/b}",
    f"{CLAIM}=/backups/,extraArgs={{--backup-dir=/backups/a}}",
    "extraEnv[0].name=DIPPER_TTL,extraEnv[0].value=1s,extraArgs={--auto-compaction-retention=$(DIPPER_TTL)}",
    "service.type=NodePort,networkPolicy.clients[0].ipBlock.cidr=192.0.2.0/24",
    "service.type=LoadBalancer,networkPolicy.enabled=false",
]
POD = "StatefulSet/dipper spec template spec"
IMAGE = f"{POD} containers 0 image"
VERIFY = "CronJob/dipper-verify spec jobTemplate spec template spec"
BUCKET = "archive.url=s3://localhost"
# The argument of `--set`, and the flags that the nightly verification gets. Without any, there is no CronJob.
VERIFIED = [
    ("replicaCount=3", []),
    (BUCKET, ["--from=s3://localhost"]),
    (f"{BUCKET},verify=null", ["--from=s3://localhost"]),
    (f"{BUCKET},verify.enabled=false", []),
    (f"{BUCKET},{OF_ENDPOINTS}", []),
    ("archive.existingClaim=a,verify.extraArgs={--latest}", ["--from=/mnt/archive", "--latest"]),
    (f"{BUCKET},verify.identitySecret=a", ["--from=s3://localhost", "--identity=/etc/dipper/identity/identity"]),
    (f"{CLAIM}=/a,extraArgs={{--backup-dir=/a/b,--backup-to=/a/c}}", ["--backup-dir=/a/b", "--from=/a/c"]),
    (f"{CLAIM}=/a,extraArgs={{--backup-dir=/a/$(POD_NAME)}}", []),
    (f"extraVolumes[0].hostPath.path=/a,{MOUNT}=/a,extraArgs={{--backup-dir=/a}}", []),
    (f"{BUCKET},extraArgs={{--backup-dir=/var/lib/dipper/backups}}", ["--from=s3://localhost"]),
]
# The argument of `--set`, the path of a field, and its value.
EFFECTS: list[tuple[str, str, Json]] = [
    ("global.imageRegistry=a.example/b,image.tag=v1", IMAGE, "a.example/b/dipper:v1"),
    ("global.imageRegistry=a.example,image.repository=b/c,image.tag=v1", IMAGE, "a.example/b/c:v1"),
    ("global.imageRegistry=a.example,image.repository=b:5000/c,image.tag=v1", IMAGE, "b:5000/c:v1"),
    ("global.imagePullSecrets[0]=a,global.imagePullSecrets[1].name=b", f"{POD} imagePullSecrets 1 name", "b"),
    ("replicaCount=3", f"{POD} containers 0 args 7", "--listen-client-urls=https://0.0.0.0:2379"),
    ("replicaCount=3", "Secret/dipper-client-tls type", "kubernetes.io/tls"),
    (PLAINTEXT, f"{POD} containers 0 args 7", "--listen-client-urls=http://0.0.0.0:2379"),
    ("nameOverride=a", "StatefulSet/dipper-a spec selector matchLabels app.kubernetes.io/name", "a"),
    ("persistence.annotations.a=b", "StatefulSet/dipper spec volumeClaimTemplates 0 metadata annotations a", "b"),
    ("serviceAccount.name=a", "ServiceAccount/a metadata name", "a"),
    ("serviceAccount.name=a,serviceAccount.create=false", "ServiceAccount/a", None),
    ("serviceAccount.name=a,serviceAccount.create=false", f"{POD} serviceAccountName", "a"),
    ("terminationGracePeriodSeconds=15", f"{POD} terminationGracePeriodSeconds", 15),
    ("extraEnv[0].name=NOTE,extraEnv[0].value=drain-delay", f"{POD} containers 0 args 10", "--drain-delay=10s"),
    (f"{BUCKET},archive.existingSecret=a", f"{VERIFY} containers 0 envFrom 0 secretRef name", "a"),
    (f"{BUCKET},serviceAccount.name=a", f"{VERIFY} serviceAccountName", "a"),
    (f"{BUCKET},affinity.podAntiAffinity.a=b,affinity.nodeAffinity.c=d", f"{VERIFY} affinity", {"nodeAffinity": {"c": "d"}}),
    (f"service.nodePort=30379,{BALANCER}", "Service/dipper spec ports 0 nodePort", 30379),
    (BALANCER, "Service/dipper spec loadBalancerSourceRanges", ["192.0.2.0/24"]),
    (BALANCER, "Service/dipper spec externalTrafficPolicy", "Local"),
    (BALANCER, "NetworkPolicy/dipper spec ingress 2 from", [{"ipBlock": {"cidr": "192.0.2.0/24"}}]),
    (BALANCER, "NetworkPolicy/dipper spec ingress 2 ports", [{"port": 2379}]),
    (
        f"{CERT_MANAGER},tls.client.enabled=true,tls.client.extraDnsNames={{a.example}}",
        "Certificate/dipper-client spec dnsNames 6",
        "a.example",
    ),
]
# The argument of `--set`, the disruption budget's maxUnavailable, and whether the zone comes from the pod's label.
ZONES = [
    ("replicaCount=5", 1, False),
    ("replicaCount=3,zoneFromNode=true", 1, True),
    ("replicaCount=5,zoneFromNode=true", 2, True),
    ("replicaCount=7,zoneFromNode=true", 3, True),
    ("replicaCount=5,extraArgs={--zone=dipper-0=a}", 2, False),
    ("replicaCount=5,extraEnv[0].name=ETCD_ZONE,extraEnv[0].value=a", 2, False),
]
ZONE_VARIABLE = "name: ETCD_ZONE valueFrom: fieldRef: fieldPath: metadata.labels['topology.kubernetes.io/zone']"
# `helm upgrade --reuse-values` from an older chart lacks these.
OPTIONAL = [
    "global",
    "commonLabels",
    "standby",
    "nameOverride",
    "terminationGracePeriodSeconds",
    "topologySpreadConstraints",
    "persistence.annotations",
    "serviceAccount.create",
    "serviceAccount.name",
    "service.nodePort",
    "service.loadBalancerSourceRanges",
    "service.externalTrafficPolicy",
    "tls.client.extraDnsNames",
]
# The values of docs/operate/helm.md, and the start of their pods' checksum. A change restarts the pods of existing releases.
CHECKSUMS = [
    (f"{PLAINTEXT},replicaCount=3", "1a4a93699240"),
    (f"{PLAINTEXT},replicaCount=5,zoneFromNode=true,spread.zones=DoNotSchedule", "d2496ceae876"),
    (f"{CERT_MANAGER},{CLIENT_CERTIFICATES},archive.url=s3://localhost,archive.existingSecret=a", "e0549554239e"),
]
SELECTOR = {"matchLabels": {"app.kubernetes.io/name": "dipper", "app.kubernetes.io/instance": NAME}}
CLAIM_TEMPLATE = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "data"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Gi"}}},
}


def test() -> None:
    run("helm", "lint", "--strict", CHART)
    for setting, reason in REFUSED:
        check_refused(partial(template, setting), reason)
    for setting in ACCEPTED:
        template(setting)
    for setting, path, expected in EFFECTS:
        value = field(render(setting), path)
        check(value == expected, f"with {setting}, {path} is {value!r} instead of {expected!r}")
    check_verification()
    check_standby()
    check_zones()
    check_labels()
    check_spread()
    check_upgrades()
    check_as_dependency()


def check_verification() -> None:
    for setting, flags in VERIFIED:
        job = render(setting).get(f"CronJob/{NAME}-verify")
        check(bool(job) == bool(flags), f"with {setting}, the CronJob is {job}")
        if job:
            container = tool_container(field(job, "spec jobTemplate spec template"))
            check(container["args"] == ["snapshot", "verify", "--record", *flags], f"with {setting}: {container}")


def check_standby() -> None:
    check(f"Deployment/{NAME}-follow" not in render(f"{OF_ENDPOINTS},standby.enabled=false"), "follow runs although it is disabled")
    source = "standby.tlsSecret=a,standby.clientCertificate=true,standby.existingSecret=b"
    objects = render(f"{OF_ENDPOINTS},{source},monitoring.serviceMonitor.enabled=true")
    spec = objects[f"Deployment/{NAME}-follow"]["spec"]
    check((spec["replicas"], spec["strategy"]) == (1, {"type": "Recreate"}), f"two pods may follow: {spec}")
    container = tool_container(spec["template"])
    check("livenessProbe" not in container and field(container, "readinessProbe httpGet path") == "/health", "wrong probes")
    check(container["envFrom"] == [{"secretRef": {"name": "b"}}], "the source's credentials are missing")
    expected = {
        "ENDPOINTS": "https://localhost:1,https://localhost:2",
        "CACERT": "/etc/dipper/source-tls/ca.crt",
        "CERT": "/etc/dipper/source-tls/tls.crt",
        "KEY": "/etc/dipper/source-tls/tls.key",
        "DESTINATION": ",".join(f"https://{NAME}-{i}.{NAME}-headless.default.svc.cluster.local:2379" for i in range(3)),
        "DEST_CACERT": "/etc/dipper/client-tls/ca.crt",
        "DEST_USER": "root",
        "DEST_PASSWORD": {"secretKeyRef": {"name": "root", "key": "password"}},
        "LISTEN_METRICS": "0.0.0.0:2383",
        "SCRATCH_DIR": "/tmp",
    }
    check(variables(container) == expected, f"follow has the variables {variables(container)}")
    selector = {"matchLabels": spec["template"]["metadata"]["labels"]}
    check({"podSelector": selector} in field(objects, f"NetworkPolicy/{NAME} spec ingress -1 from"), "follow is blocked")
    for path in (f"NetworkPolicy/{NAME}-follow spec podSelector", f"PodMonitor/{NAME}-follow spec selector"):
        check(field(objects, path) == selector, f"{path} does not select the pod")

    objects = render(f"{STANDBY},standby.archiveClaim=a,standby.identitySecret=b")
    found = variables(tool_container(field(objects, f"Deployment/{NAME}-follow spec template")))
    archive = found.get("ENDPOINTS"), found["FROM"], found["IDENTITY"]
    check(archive == (None, "/mnt/source", "/etc/dipper/identity/identity"), f"follow has the variables {found}")


def variables(container: Json) -> dict[str, Json]:
    return {each["name"].removeprefix("ETCDCTL_"): each.get("value", each.get("valueFrom")) for each in container["env"]}


def tool_container(pod: Json) -> Json:
    """Returns the container of a pod that runs dipperctl, which must not count as a member."""
    check(not SELECTOR["matchLabels"].items() <= pod["metadata"]["labels"].items(), f"the Services select {pod}")
    [container] = pod["spec"]["containers"]
    mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
    check(mounted == {volume["name"] for volume in pod["spec"].get("volumes", [])}, f"wrong volumes in {pod}")
    return container


def check_zones() -> None:
    for setting, budget, is_from_node in ZONES:
        rendered = template(setting)
        check(f"maxUnavailable: {budget}\n" in rendered, f"with {setting}, the disruption budget is not {budget}")
        reads_label = ZONE_VARIABLE in " ".join(rendered.split())
        check(reads_label == is_from_node, f"with {setting}, the zone has the wrong source")
        check("publishNotReadyAddresses: true" in rendered, "peers cannot resolve a drained member")


def check_labels() -> None:
    monitor = "monitoring.serviceMonitor.enabled=true,monitoring.serviceMonitor.labels.b=own"
    objects = render(f"commonLabels.a=,commonLabels.b=common,podLabels.b=own,{monitor}")
    spec = objects[f"StatefulSet/{NAME}"]["spec"]
    for name, each in (objects | {"pod": spec["template"]}).items():
        labels = each["metadata"]["labels"]
        expected = "own" if name in ("pod", f"ServiceMonitor/{NAME}") else "common"
        check((labels.get("a"), labels.get("b")) == ("", expected), f"{name} has the labels {labels}")
    check_immutable_fields(spec)


def check_spread() -> None:
    constraint = {"topologyKey": "topology.kubernetes.io/zone", "maxSkew": 2, "whenUnsatisfiable": "DoNotSchedule"}
    setting = ",".join(f"topologySpreadConstraints[0].{key}={value}" for key, value in constraint.items())
    zones, nodes = field(render(setting), f"{POD} topologySpreadConstraints")
    check(zones == constraint | {"labelSelector": SELECTOR}, f"wrong constraint for zones: {zones}")
    check(nodes["topologyKey"] == "kubernetes.io/hostname", f"wrong constraint for nodes: {nodes}")


def check_upgrades() -> None:
    check_refused(lambda: run("helm", "template", NAME, CHART, "--is-upgrade"), "Set tls.client.enabled")
    reused = "".join(f",{value}=null" for value in OPTIONAL)
    for setting, expected in CHECKSUMS:
        for suffix in ("", reused):
            objects = render(f"image.tag=v1,{setting}{suffix}")
            checksum = field(objects, f"StatefulSet/{NAME} metadata annotations dipper/pod-checksum")
            check(checksum.startswith(expected), f"with {setting}{suffix}, the pods' checksum is now {checksum}")
            check(f"ServiceAccount/{NAME}" in objects, f"with {setting}{suffix}, the service account is missing")
            check_immutable_fields(objects[f"StatefulSet/{NAME}"]["spec"])


def check_immutable_fields(spec: Json) -> None:
    check(spec["selector"] == SELECTOR, f"the selector changed to {spec['selector']}")
    check(spec["volumeClaimTemplates"] == [CLAIM_TEMPLATE], f"the claims changed to {spec['volumeClaimTemplates']}")


def check_as_dependency() -> None:
    """A parent's globals reach the chart, and those that are meant for other charts are not refused."""
    with tempfile.TemporaryDirectory() as directory:
        parent = create_chart(directory)
        run("helm", "package", CHART, f"--destination={parent / 'charts'}")
        objects = render("global.imageRegistry=a.example,global.storageClass=a,dipper.image.tag=v1", parent)
    check(field(objects, IMAGE) == "a.example/dipper:v1", f"the image is {field(objects, IMAGE)}")
    check_immutable_fields(objects[f"StatefulSet/{NAME}"]["spec"])


def template(setting: str, chart: Path = CHART) -> str:
    return run("helm", "template", NAME, chart, f"--set={setting}")


def render(setting: str, chart: Path = CHART) -> dict[str, Json]:
    """Returns the chart's objects by KIND/NAME."""
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in parse_yaml(template(setting, chart))}


def field(value: Json, path: str) -> Json:
    """Follows the space-separated keys and indexes of `path`. Returns None if the last key is missing."""
    for step in path.split():
        value = value[int(step)] if isinstance(value, list) else value.get(step)
    return value


def parse_yaml(text: str) -> list[Json]:
    """Parses YAML documents with Helm, because Python's standard library cannot."""
    with tempfile.TemporaryDirectory() as directory:
        parser = create_chart(directory)
        (parser / "input").write_text(f"\n{text}")
        (parser / "templates").mkdir()
        loop = r'{{ range .Files.Get "input" | splitList "\n---\n" | compact }}'
        (parser / "templates/output").write_text(loop + "\n---\n{{ fromYaml . | toJson }}{{ end }}")
        lines = run("helm", "template", parser).splitlines()
    return [json.loads(line) for line in lines if line.startswith("{")]


def create_chart(directory: str) -> Path:
    (Path(directory) / "Chart.yaml").write_text("{apiVersion: v2, name: test, version: 1.0.0}")
    return Path(directory)


if __name__ == "__main__":
    test()
