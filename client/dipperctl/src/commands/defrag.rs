//! The `defrag` command. Dipper needs no defragmentation, so a Dipper member responds immediately.

use std::{path::PathBuf, time::Instant};

use clap::Args;

use super::offline;
use crate::{
    args::global::Global,
    failure::{Cause, Exit, Failure, explain},
    output::{go_format, print_line, print_note},
    support::endpoints::EndpointSelection,
};

#[derive(Debug, Args)]
pub struct Defrag {
    #[command(flatten)]
    selection: EndpointSelection,
    /// Accepted for etcdutl compatibility; a stopped member's data directory needs no defragmentation
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

impl Defrag {
    pub fn needs_cluster(&self) -> bool {
        self.data_dir.is_none()
    }

    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        match self.data_dir {
            Some(data_dir) => offline::defragment(&data_dir),
            None => defragment(&self.selection, global).await,
        }
    }
}

/// Defragments one endpoint at a time, like etcdctl, because an etcd member is busy while it defragments.
pub async fn defragment(selection: &EndpointSelection, global: &Global) -> Result<(), Failure> {
    let mut has_failed = false;
    for endpoint in selection.endpoints(global).await? {
        let (client, began) = (global.client_of(&[&endpoint])?, Instant::now());
        match client.defragment().await {
            Ok(_) => {
                let took = go_format::duration(began.elapsed());
                print_line(&format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))?;
            }
            Err(error) => {
                let error = explain(&error);
                print_note(&format!("Failed to defragment etcd member[{endpoint}]. ({error})"));
                has_failed = true;
            }
        }
    }
    if has_failed {
        return Err(Failure::new(Exit::Error, "").with_cause(Cause::Endpoint));
    }
    Ok(())
}
