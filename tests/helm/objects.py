"""Checks that need an API server but no running member: the objects, and refused upgrades."""

from functools import partial

from lib.common import REPOSITORY, check, check_refused, run, wait_for
from lib.kube.kubectl import create, kubectl, resource

from .release import NAME, Release
from .rendering import parse_yaml

CUSTOM_KINDS = {
    "Certificate": "cert-manager.io",
    "ServiceMonitor": "monitoring.coreos.com",
    "PrometheusRule": "monitoring.coreos.com",
}


def test() -> None:
    define_custom_kinds()
    release = Release("objects")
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
    check_fixed_values()
    for enabled in (False, True):
        check_client_tls_is_kept(enabled)


def check_fixed_values() -> None:
    """Installs the values that cannot change, and tries to change them."""
    release = Release("fixed")
    release.apply({
        "nodeSelector": {"node": "none"},
        "commonLabels": {"team": "a"},
        "persistence.annotations": {"backup": "daily"},
        "serviceAccount.name": "account",
        "service": {"type": "LoadBalancer", "nodePort": 30379, "loadBalancerSourceRanges": ["192.0.2.0/24"]},
        "terminationGracePeriodSeconds": 60,
        "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}],
        "tls.client": {"enabled": True, "extraDnsNames": ["a.example"]},
    })
    certificate = release.secret(f"{NAME}-client-tls", "tls.crt")
    check("DNS:a.example" in run("openssl", "x509", "-noout", "-text", stdin=certificate), "a name is missing")
    check_refused(lambda: release.apply({"tls.client.extraDnsNames": ["b.example"]}), "does not cover b.example")
    check_refused(lambda: release.apply({"nameOverride": "a"}), f"would replace the StatefulSet {NAME}")
    check_refused(lambda: release.apply({"fullnameOverride": "a"}), f"would replace the StatefulSet {NAME}")
    check_refused(lambda: release.apply({"nameOverride": "a", "fullnameOverride": NAME}), "would change the selector")
    release.apply({"tls.client.extraDnsNames": []})
    release.apply({"tls.client.extraDnsNames": ["a.example"], "commonLabels": {"team": "b"}})
    check(release.secret(f"{NAME}-client-tls", "tls.crt") == certificate, "an upgrade replaced the certificate")
    release.uninstall()


def check_client_tls_is_kept(enabled: bool) -> None:
    """Upgrades and reinstalls a release without naming tls.client.enabled."""
    release = Release(f"tls-{enabled}".lower())
    release.apply({"nodeSelector": {"node": "none"}, "tls.client.enabled": enabled})
    wait_for("the first claim", lambda: release.get("persistentvolumeclaim", f"data-{NAME}-0"))
    installed = release.get("statefulset", NAME)["spec"]["template"]
    del release.values["tls.client.enabled"]
    release.apply({})
    check(release.get("statefulset", NAME)["spec"]["template"] == installed, "an upgrade changed the pods")
    release.uninstall()
    release.apply({})
    check(release.get("statefulset", NAME)["spec"]["template"] == installed, "installing again changed the pods")
    release.uninstall()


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
    [rules] = parse_yaml((REPOSITORY / "deploy/prometheus/dipper.rules.yml").read_text())
    check(release.get("prometheusrule", NAME)["spec"] == rules, "the alerts differ from deploy/prometheus")
