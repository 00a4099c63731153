"""Checks that need an API server but no running member: refused values, and the objects for other operators."""

import json
from functools import partial

from .common import CHART, REPOSITORY, Json, check, check_refused, run
from .kubectl import create, kubectl, resource
from .release import NAME, Release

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
    ("tls.client.existingSecret=a", "need tls.client.enabled=true"),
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
    ("restore.path=a", "set both restore.existingClaim and restore.path"),
    ("restore.existingClaim=a,restore.path=a", "a tool that only renders the chart"),
    ("zoneFromNode=a", "want boolean"),
    ("zoneFromNode=true,extraArgs={--zone=a}", "must not contain --zone"),
    (r"zoneFromNode=true,podLabels.topology\.kubernetes\.io/zone=a", "must come from the node"),
    ("fullnameOverride=a.b", "cannot be the name of a Service"),
]
# The argument of `--set`, the disruption budget's maxUnavailable, and whether the zone comes from the pod's label.
ZONES = [
    ("replicaCount=5", 1, False),
    ("replicaCount=3,zoneFromNode=true", 1, True),
    ("replicaCount=5,zoneFromNode=true", 2, True),
    ("replicaCount=7,zoneFromNode=true", 3, True),
    ("replicaCount=5,extraArgs={--zone=dipper-0=a}", 2, False),
]
ZONE_VARIABLE = "name: ETCD_ZONE valueFrom: fieldRef: fieldPath: metadata.labels['topology.kubernetes.io/zone']"
CUSTOM_KINDS = {
    "Certificate": "cert-manager.io",
    "ServiceMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
}


def test() -> None:
    run("helm", "lint", "--strict", CHART)
    for setting, reason in REFUSED:
        check_refused(partial(run, "helm", "template", NAME, CHART, f"--set={setting}"), reason)
    check_zones()

    define_custom_kinds()
    release = Release("rendering")
    release.apply({
        # No node matches, so the pods are admitted but never start.
        "nodeSelector": {"node": "none"},
        "replicaCount": 5,
        "zoneFromNode": True,
        "tls.client.enabled": True,
        "tls.certManager.enabled": True,
        "tls.certManager.issuerRef.name": "ca",
        "monitoring.serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "monitoring.prometheusRule.enabled": True,
        "networkPolicy.metrics": [],
        "tolerations": [{"key": "storage", "operator": "Exists"}],
        "podAnnotations": {"note": "{{ text }}: #1"},
        "extraArgs": ["--quota-backend-bytes=8589934592"],
        "extraEnv": [{"name": "ETCD_LOG_LEVEL", "value": "debug"}, {"name": "NAME", "value": "a"}],
    })
    check_certificates(release)
    check_monitoring(release)
    rules = release.get("networkpolicy", NAME)["spec"]["ingress"]
    check(all(rule.get("from") for rule in rules), f"a NetworkPolicy rule admits every source: {rules}")
    check_refused(lambda: release.apply({"replicaCount": 3}), "while pod dipper-0 is not ready")
    # No member is running, so a change to the pods can stop none.
    release.apply({"podAnnotations": {}})
    release.apply({"replicaCount": 3, "upgradeChecks": False})
    release.uninstall()


def check_zones() -> None:
    for setting, budget, is_from_node in ZONES:
        rendered = run("helm", "template", NAME, CHART, f"--set={setting}")
        check(f"maxUnavailable: {budget}\n" in rendered, f"with {setting}, the disruption budget is not {budget}")
        reads_label = ZONE_VARIABLE in " ".join(rendered.split())
        check(reads_label == is_from_node, f"with {setting}, the zone has the wrong source")
        check("publishNotReadyAddresses: true" in rendered, "peers cannot resolve a drained member")


def define_custom_kinds() -> None:
    """Lets the API server store the operators' objects. It does not validate their fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind, group in CUSTOM_KINDS.items():
        names = {"kind": kind, "plural": f"{kind.lower()}s"}
        versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "names": names, "scope": "Namespaced", "versions": versions}
        name = f"{names['plural']}.{group}"
        create(resource("CustomResourceDefinition", name, api="apiextensions.k8s.io/v1", spec=spec))
    kubectl("wait", "customresourcedefinitions", "--all", "--for=condition=Established", "--timeout=300s")


def check_certificates(release: Release) -> None:
    volumes = release.get("statefulset", NAME)["spec"]["template"]["spec"]["volumes"]
    mounted = {volume["name"]: volume["secret"]["secretName"] for volume in volumes if "secret" in volume}
    domain = f"{release.namespace}.svc.cluster.local"
    for port in ("peer", "client"):
        spec = release.get("certificate", f"{NAME}-{port}")["spec"]
        check(spec["secretName"] == mounted[f"{port}-tls"], f"the pods do not mount the {port} certificate")
        check(spec["issuerRef"]["name"] == "ca", f"wrong issuer: {spec}")
        check(f"*.{NAME}-headless.{domain}" in spec["dnsNames"], f"the pods' names are missing: {spec}")
        check((f"{NAME}.{domain}" in spec["dnsNames"]) == (port == "client"), f"wrong names: {spec}")
        check_refused(partial(release.get, "secret", spec["secretName"]), "not found")


def check_monitoring(release: Release) -> None:
    monitor = release.get("servicemonitors", "--selector=release=prometheus")["items"][0]["spec"]
    selector = ",".join(f"{label}={value}" for label, value in monitor["selector"]["matchLabels"].items())
    services = release.get("services", f"--selector={selector}")["items"]
    check(len(services) == 1, f"the ServiceMonitor selects {len(services)} Services")
    endpoint = monitor["endpoints"][0]
    check(endpoint["port"] in [port["name"] for port in services[0]["spec"]["ports"]], "the scraped port is missing")
    jobs = [rule["replacement"] for rule in endpoint["relabelings"] if rule.get("targetLabel") == "job"]
    check(len(jobs) == 1 and "etcd" in jobs[0], f"the alerts do not match the job {jobs}")
    rules = parse_yaml((REPOSITORY / "deploy/prometheus/dipper.rules.yml").read_text())
    check(release.get("prometheusrule", NAME)["spec"] == rules, "the alerts differ from deploy/prometheus")


def parse_yaml(text: str) -> Json:
    """Parses YAML with kubectl, because Python's standard library cannot."""
    indented = "".join(f"  {line}" for line in text.splitlines(keepends=True))
    document = f"apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata: {{name: a}}\nspec:\n{indented}"
    return json.loads(kubectl("create", "--dry-run=client", "--output=json", "--filename=-", stdin=document))["spec"]
