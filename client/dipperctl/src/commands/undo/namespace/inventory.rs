//! Summarizes the plan for a namespace: its objects by resource, and the volumes that do not return.

use std::collections::BTreeMap;

use bytes::Bytes;
use dipper_client::Client;
use display::escape;
use kubernetes::{Object, layout, text_at};

use super::Namespace;
use crate::{
    commands::undo::{
        outage::with_retries,
        report::{Action, Report},
        step::Step,
    },
    failure::Failure,
    output::json,
    support::past,
};

const CLAIMS: &str = "persistentvolumeclaims";

pub struct Inventory<'a> {
    namespace: &'a Namespace,
    resources: BTreeMap<String, Counts>,
    /// The names and values of the claims that return.
    claims: Vec<(String, Bytes)>,
}

#[derive(Default)]
struct Counts {
    create: u64,
    change: u64,
    delete: u64,
}

impl<'a> Inventory<'a> {
    pub fn new(namespace: &'a Namespace) -> Self {
        Self {
            namespace,
            resources: BTreeMap::new(),
            claims: Vec::new(),
        }
    }

    pub fn add(&mut self, action: Action, step: &Step) {
        let Some(directory) = self.namespace.directory_of(&step.key) else {
            return;
        };
        let resource = layout::resource_in(&String::from_utf8_lossy(&directory[self.namespace.root.len()..]));
        if let Some(value) = step.value.as_ref().filter(|_| resource == CLAIMS) {
            let name = step.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
            let name = String::from_utf8_lossy(name).into_owned();
            self.claims.push((name, Bytes::copy_from_slice(value)));
        }
        let counts = self.resources.entry(resource).or_default();
        match action {
            Action::Create => counts.create += 1,
            Action::Change => counts.change += 1,
            Action::Delete => counts.delete += 1,
            Action::Skip(_) => {}
        }
    }

    pub async fn print(&self, client: &Client, report: &Report) -> Result<(), Failure> {
        for (resource, Counts { create, change, delete }) in &self.resources {
            let counts = [("create", create), ("change", change), ("delete", delete)];
            let mut object = json::Object::new().text("name", resource);
            let mut parts = Vec::new();
            for (action, count) in counts {
                object = object.raw(action, count);
                parts.extend((*count > 0).then(|| format!("{count} to {action}")));
            }
            report.detail(
                &format!("{}: {}", escape(resource), parts.join(", ")),
                "resource",
                object,
            )?;
        }
        self.print_volumes(client, report).await
    }

    pub async fn print_volumes(&self, client: &Client, report: &Report) -> Result<(), Failure> {
        for (claim, value) in &self.claims {
            let volume = text_at(value, &["spec", "volumeName"]).unwrap_or_default();
            let Some(fate) = self.fate(client, value, &volume).await? else {
                continue;
            };
            let (claim_text, volume_text) = (escape(claim), escape(&volume));
            let lost = format!("Volume {volume_text} of claim {claim_text} does not return");
            let (reason, text) = match fate {
                Fate::Deleted => ("deleted", format!("{lost}: it is deleted, or about to be")),
                Fate::Taken => ("taken", format!("{lost}: it no longer belongs to that claim")),
                Fate::Unknown => (
                    "unknown",
                    format!("The volume of claim {claim_text} cannot be read here. Check it with `kubectl get pv`"),
                ),
            };
            let object = json::Object::new().text("claim", claim).text("name", &volume);
            report.detail(&text, "volume", object.text("reason", reason))?;
        }
        Ok(())
    }

    /// Returns the reason why `claim` does not get its `volume` back. Kubernetes binds a retained one again.
    async fn fate(&self, client: &Client, claim: &Bytes, volume: &str) -> Result<Option<Fate>, Failure> {
        let Some(claim) = Object::read(claim) else {
            return Ok(Some(Fate::Unknown));
        };
        if volume.is_empty() {
            return Ok(None);
        }
        let key = format!("{}persistentvolumes/{volume}", self.namespace.root);
        let found = match with_retries(client, async |client| client.get(key.clone()).await).await {
            Err(error) if past::is_moved(&error) => return Ok(Some(Fate::Unknown)),
            result => result?.kvs.pop(),
        };
        let Some(value) = found.map(|kv| kv.value) else {
            return Ok(Some(Fate::Deleted));
        };
        let Some(object) = Object::read(&value) else {
            return Ok(Some(Fate::Unknown));
        };
        let has = |path: &[&str], expected: &str| text_at(&value, path).is_some_and(|text| text == expected);
        let is_reclaimed =
            has(&["status", "phase"], "Released") && !has(&["spec", "persistentVolumeReclaimPolicy"], "Retain");
        let holder = text_at(&value, &["spec", "claimRef", "uid"]);
        Ok(if object.is_terminating || is_reclaimed {
            Some(Fate::Deleted)
        } else {
            holder.is_some_and(|uid| uid != claim.uid).then_some(Fate::Taken)
        })
    }
}

/// The reason why a claim does not get its volume back.
enum Fate {
    Deleted,
    Taken,
    /// The claim or the volume is encrypted, or in another cluster.
    Unknown,
}
