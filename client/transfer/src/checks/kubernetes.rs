//! Finds the Kubernetes resources below some prefixes, and refuses a move that no API server could follow.
//!
//! ```text
//!   /registry/  pods/                  shop/web     built in: --etcd-servers-overrides can name it
//!   /registry/  pay.example/widgets/   shop/w       custom: always in the cluster of --etcd-servers
//!   root        directory              object
//! ```
//! The root is the API server's `--etcd-prefix`. Prefixes outside a root are not checked.

use bytes::Bytes;
use dipper_client::{Client, Code, Error, mvccpb::KeyValue};
use kubernetes::layout::{self, DEFAULT_ROOT};
use proto::Prefixes;

use crate::{failure::Failure, report, retry::retry};

/// Maximum number of slashes in a root.
const ROOT_DEPTH_MAX: usize = 6;
const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";
const API_SERVICES: &str = "apiregistration.k8s.io/apiservices/";
/// The directories of an API server's own records, and of the two resources that ignore overrides. It rebuilds `ranges/`
/// from the services, in the cluster that has those.
const PINNED: [&str; 5] = [
    "masterleases/",
    "peerserverleases/",
    "ranges/",
    "apiextensions.k8s.io/",
    "apiregistration.k8s.io/",
];

const SERVICES_NEED_WRITES: &str = "an API server writes its allocations in ranges/ to the cluster of its services when it \
    starts, so it cannot start on a standby of them";

/// The stored resources of each built-in API group. A resource that two groups serve is under the one that stores it.
const BUILT_IN: [(&str, &str); 19] = [
    (
        "",
        "configmaps endpoints events limitranges namespaces nodes persistentvolumeclaims persistentvolumes pods \
         podtemplates replicationcontrollers resourcequotas secrets serviceaccounts services",
    ),
    (
        "admissionregistration.k8s.io",
        "mutatingadmissionpolicies mutatingadmissionpolicybindings mutatingwebhookconfigurations \
         validatingadmissionpolicies validatingadmissionpolicybindings validatingwebhookconfigurations",
    ),
    (
        "apps",
        "controllerrevisions daemonsets deployments replicasets statefulsets",
    ),
    ("autoscaling", "horizontalpodautoscalers"),
    ("batch", "cronjobs jobs"),
    (
        "certificates.k8s.io",
        "certificatesigningrequests clustertrustbundles podcertificaterequests",
    ),
    ("coordination.k8s.io", "leasecandidates leases"),
    ("discovery.k8s.io", "endpointslices"),
    (
        "flowcontrol.apiserver.k8s.io",
        "flowschemas prioritylevelconfigurations",
    ),
    ("internal.apiserver.k8s.io", "storageversions"),
    ("lifecycle.k8s.io", "evictionrequests evictions"),
    (
        "networking.k8s.io",
        "ingressclasses ingresses ipaddresses networkpolicies servicecidrs",
    ),
    ("node.k8s.io", "runtimeclasses"),
    ("policy", "poddisruptionbudgets"),
    (
        "rbac.authorization.k8s.io",
        "clusterrolebindings clusterroles rolebindings roles",
    ),
    (
        "resource.k8s.io",
        "deviceclasses devicetaintrules resourceclaims resourceclaimtemplates resourcepoolstatusrequests resourceslices",
    ),
    (
        "scheduling.k8s.io",
        "compositepodgroups podgroups priorityclasses workloads",
    ),
    (
        "storage.k8s.io",
        "csidrivers csinodes csistoragecapacities storageclasses volumeattachments volumeattributesclasses",
    ),
    ("storagemigration.k8s.io", "storageversionmigrations"),
];

/// A resource that is compiled into the API server.
#[derive(Clone, Copy)]
struct Resource {
    group: &'static str,
    name: &'static str,
}

impl Resource {
    fn all() -> impl Iterator<Item = Self> {
        BUILT_IN
            .into_iter()
            .flat_map(|(group, names)| names.split(' ').map(move |name| Self { group, name }))
    }

    /// Returns the directory of its objects below the root.
    fn directory(self) -> String {
        layout::directory_of(self.name)
    }
}

/// The built-in resources that a move takes along.
#[derive(Default)]
pub struct Resources(Vec<Resource>);

impl Resources {
    /// Returns whether a prepared API server watches one of them. It has no watch cache for events.
    pub fn are_watched(&self) -> bool {
        !self.has_services() && self.0.iter().any(|resource| resource.name != "events")
    }

    fn has_services(&self) -> bool {
        self.0.iter().any(|resource| resource.name == "services")
    }
}

/// Checks and lists the resources with `prefixes` for a standby, on which an API server is to be prepared.
pub async fn check_standby(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    for prefix in prefixes.as_slice() {
        if let Survey::Resources { resources, .. } = survey(source, prefix).await?
            && Resources(resources).has_services()
        {
            return Err(Failure::refused(format!(
                "{SERVICES_NEED_WRITES}. Move the services with `dipperctl move` alone, and apart from other resources"
            )));
        }
    }
    check_resources(source, destination, prefixes).await.map(drop)
}

/// Lists the resources with `prefixes`, and prints the API server's flag for them. Fails if there can be none.
pub async fn check_resources(source: &Client, destination: &Client, prefixes: &Prefixes) -> Result<Resources, Failure> {
    let mut all = Resources::default();
    for prefix in prefixes.as_slice() {
        all.0.extend(resources_of(source, prefix).await?);
    }
    if !all.0.is_empty() {
        let servers: Vec<&str> = destination.endpoints().collect();
        let entry = |resource: &Resource| format!("{}/{}#{}", resource.group, resource.name, servers.join(";"));
        let entries: Vec<String> = all.0.iter().map(entry).collect();
        report::note(&format!(
            "The API servers need this flag, with the entries of earlier moves added, and with URLs at which they reach \
             the destination:\n  --etcd-servers-overrides={}",
            entries.join(",")
        ));
    }
    if all.has_services() {
        report::note(&format!(
            "Start an API server with this flag only after the move: {SERVICES_NEED_WRITES}"
        ));
    }
    Ok(all)
}

/// Checks the `prefixes` for a destination that is in use. Those that are `returning` to it are never refused, because
/// that is how a wrong move is repaired.
pub async fn check_return(
    source: &Client,
    destination: &Client,
    prefixes: &Prefixes,
    returning: &Prefixes,
) -> Result<(), Failure> {
    let others = prefixes.as_slice().iter().filter(|prefix| !returning.contains(prefix));
    check_resources(source, destination, &Prefixes::new(others.cloned())).await?;
    for prefix in returning.as_slice() {
        for Resource { group, name } in resources_of(source, prefix).await.unwrap_or_default() {
            report::note(&format!(
                "After the move, remove {group}/{name} from the API servers' --etcd-servers-overrides, or point it at \
                 the destination if that is not the cluster of --etcd-servers"
            ));
        }
    }
    Ok(())
}

/// Fails if no API server could follow a move of `prefixes`. Prints nothing.
pub async fn check_movable(source: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    for prefix in prefixes.as_slice() {
        survey(source, prefix).await?;
    }
    Ok(())
}

/// Prints and returns the built-in resources with `prefix`. Fails like [`survey`].
async fn resources_of(source: &Client, prefix: &Bytes) -> Result<Vec<Resource>, Failure> {
    match survey(source, prefix).await? {
        Survey::Foreign => {}
        Survey::Note(text) => report::note(&text),
        Survey::Resources { root, resources } => {
            for resource in &resources {
                let directory = format!("{root}{}", resource.directory());
                let count = async |client: &Client| client.get(directory.clone()).prefix().count_only().await;
                let objects = retry(source, count).await?.count;
                let name = resource.name;
                report::note(&format!("Kubernetes resource {name}: {objects} objects in {directory}"));
            }
            return Ok(resources);
        }
    }
    Ok(Vec::new())
}

/// What a prefix that can move is to Kubernetes.
enum Survey {
    /// It is outside every root.
    Foreign,
    /// No override applies to it, as this text explains.
    Note(String),
    Resources {
        root: String,
        resources: Vec<Resource>,
    },
}

/// Finds out what `prefix` holds. Fails if an API server could not reach that after a move.
async fn survey(source: &Client, prefix: &Bytes) -> Result<Survey, Failure> {
    let Ok(prefix) = str::from_utf8(prefix) else {
        return Ok(Survey::Foreign);
    };
    let Some(root) = root_of(source, prefix).await? else {
        return Ok(Survey::Foreign);
    };
    let Some(rest) = prefix.strip_prefix(&root).filter(|rest| !rest.is_empty()) else {
        return Ok(Survey::Note(format!(
            "All of Kubernetes' keys in {root:?} move, so point the API servers' --etcd-servers at the destination"
        )));
    };
    match classify(&root, rest) {
        Part::Whole(resources) => Ok(Survey::Resources { root, resources }),
        Part::Refused(what) => Err(Failure::refused(format!("{prefix:?} {what}"))),
        Part::Group(group) if !is_aggregated(source, &root, group).await? => Err(Failure::refused(format!(
            "{prefix:?} holds a custom resource of {group}. --etcd-servers-overrides applies only to built-in \
             resources, so the API server could not reach these objects after a move. Move built-in resources instead"
        ))),
        Part::Group(_) | Part::Unknown => Ok(Survey::Note(format!(
            "Warning: {prefix:?} is among Kubernetes' keys, but is no built-in resource that this release knows. Make \
             sure that the server which stores it can use the destination"
        ))),
    }
}

/// What a prefix selects below a root.
enum Part<'a> {
    Whole(Vec<Resource>),
    /// Objects of this API group, which is not built in.
    Group(&'a str),
    /// The end of the sentence that refuses it.
    Refused(String),
    Unknown,
}

fn classify<'a>(root: &str, rest: &'a str) -> Part<'a> {
    let resources: Vec<Resource> = Resource::all()
        .filter(|resource| resource.directory().starts_with(rest))
        .collect();
    if let Some(resource) = Resource::all().find(|resource| rest.starts_with(&resource.directory()))
        && resources.is_empty()
    {
        return Part::Refused(format!(
            "holds only some of Kubernetes' {}, but an API server keeps a resource in one cluster. Use --prefix {root}{}",
            resource.name,
            resource.directory()
        ));
    }
    if PINNED.iter().any(|directory| rest.starts_with(directory)) {
        return Part::Refused(format!(
            "holds records that an API server always keeps in a cluster of its own choice. Move a built-in resource \
             such as {root}events/ instead"
        ));
    }
    match rest.split_once('/') {
        Some((group, _)) if group.contains('.') => Part::Group(group),
        _ if !rest.ends_with('/') => {
            let matched = resources
                .iter()
                .map(|resource| format!("{root}{}", resource.directory()));
            let matched: Vec<String> = matched
                .chain(["any custom resource that starts so".to_owned()])
                .collect();
            Part::Refused(format!(
                "ends within the name of a Kubernetes resource, so it matches {}. Name each resource with a --prefix of \
                 its own that ends with a slash",
                matched.join(", ")
            ))
        }
        _ if resources.is_empty() => Part::Unknown,
        _ => Part::Whole(resources),
    }
}

/// Returns the root of the Kubernetes store that has keys with `prefix`, if there is one.
async fn root_of(source: &Client, prefix: &str) -> Result<Option<String>, Error> {
    let first = first_with(source, prefix).await?;
    let key = first.as_ref().and_then(|pair| str::from_utf8(&pair.key).ok());
    let key = key.unwrap_or(prefix);
    let is_object = first
        .as_ref()
        .is_some_and(|pair| kubernetes::decode(&pair.value).is_some());
    let roots = key.match_indices('/').map(|(at, _)| &key[..=at]).take(ROOT_DEPTH_MAX);
    // An API server puts a slash before a root that has none.
    for root in roots.filter(|root| root.starts_with('/')) {
        let is_default = root == DEFAULT_ROOT;
        let is_built_in = Resource::all().any(|resource| {
            let directory = format!("{root}{}", resource.directory());
            (is_object && key.starts_with(&directory)) || (is_default && prefix == directory)
        });
        // A cluster that has only some resources lacks the namespaces.
        let namespace = format!("{root}namespaces/{}", if is_default { "" } else { "kube-system" });
        if is_built_in || first_with(source, &namespace).await?.is_some() {
            return Ok(Some(root.to_owned()));
        }
    }
    Ok(None)
}

/// Returns whether a separate API server stores `group`. It has an API service, but no custom resource definition.
async fn is_aggregated(source: &Client, root: &str, group: &str) -> Result<bool, Error> {
    let has = async |directory: &str| {
        let list = async |client: &Client| client.get(format!("{root}{directory}")).prefix().keys_only().await;
        let is_of_group = |pair: &KeyValue| {
            let name = String::from_utf8_lossy(&pair.key[root.len() + directory.len()..]);
            name.split_once('.').is_some_and(|(_, own)| own == group)
        };
        Ok::<_, Error>(retry(source, list).await?.kvs.iter().any(is_of_group))
    };
    Ok(has(API_SERVICES).await? && !has(DEFINITIONS).await?)
}

/// Returns the first key with `prefix`. There is none if the cluster refuses the range, as after its keys have moved.
async fn first_with(source: &Client, prefix: &str) -> Result<Option<KeyValue>, Error> {
    match retry(source, async |client| {
        client.get(prefix.to_owned()).prefix().limit(1).await
    })
    .await
    {
        Err(Error::Server {
            code: Code::FailedPrecondition,
            ..
        }) => Ok(None),
        found => Ok(found?.kvs.pop()),
    }
}
