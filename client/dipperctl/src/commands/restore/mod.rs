//! `restore`: reads a backup, and shows what it would replace. `transfer::restore` takes the steps.
//!
//! | module | role |
//! |---|---|
//! | `args` | the flags |
//! | `backup`, `present` | read the backup and the cluster's state into scratch space |
//! | `plan` | checks both, with `origin`, `users`, `secrets` and `way_back`; `consequences` prints the result |
//! | `execute` | runs the plan, and explains a failure |
//! | `archivers` | waits for the archive before a cluster is cleared |

mod archivers;
mod args;
mod backup;
mod consequences;
mod execute;
mod origin;
mod plan;
mod present;
mod secrets;
mod users;
mod way_back;

use tokio::task::spawn_blocking;

pub use self::args::Restore;
use self::{execute::UNCHANGED, plan::Plan};
use crate::{args::global::Global, failure::Failure, support::confirmation::confirm};

impl Restore {
    pub async fn run(mut self, global: &Global) -> Result<(), Failure> {
        self.selection.check()?;
        if self.selection.is_standard_input() && !self.yes && !self.dry_run {
            return Err(Failure::arguments(
                "the snapshot is on standard input, so this command cannot ask. Use --dry-run first, and then --yes",
            ));
        }
        if let Some(directory) = &self.selection.scratch_dir {
            tempfile::env::override_temp_dir(directory).expect("a command chooses its directory once");
        }
        let client = global.client()?;
        let plan = Box::pin(Plan::new(&self, &client, global)).await?;
        if self.dry_run {
            return Ok(());
        }
        if !self.yes {
            let cluster_id = plan.status.header.unwrap_or_default().cluster_id;
            let question = format!("Replace all keys of cluster {cluster_id:016x}?");
            let answer = spawn_blocking(move || confirm(&question, UNCHANGED, "restore"));
            plan.during(async { answer.await.expect("asking does not panic") })
                .await?;
        }
        Box::pin(execute::run(plan, &client, global)).await
    }
}
