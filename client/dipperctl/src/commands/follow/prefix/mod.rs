//! The parts of `follow` and `move` that only `--prefix` needs.
//!
//! | module | role |
//! |---|---|
//! | `history` | lets the watches of a quiet prefix resume on the destination |
//! | `kubernetes` | knows which prefixes an API server can follow |
//! | `arrival` | copies the keys into a destination that is in use |
//! | `arrival_checks` | decides whether such a destination can take them |
//! | `switch` | the switchover, and the commands that follow an interrupted or finished one |

mod arrival;
mod arrival_checks;
mod history;
mod kubernetes;
mod switch;

use bytes::Bytes;
use dipper_client::{
    Client, Code, Error,
    follow::{MoveStatusRequest, MoveStatusResponse, MoveStep, MoveStepResponse, Step},
};
use proto::Prefixes;

pub use self::{history::extend_history, kubernetes::check_resources, switch::PrefixSwitch};
use super::advice::refusal;
use crate::{
    failure::{Exit, Failure},
    support::retry::retry,
};

/// Returns a cluster's moves, and the leases of `prefixes`. The status is empty on etcd.
pub async fn status(client: &Client, prefixes: &Prefixes) -> Result<MoveStatusResponse, Error> {
    let request = MoveStatusRequest {
        prefixes: prefixes.as_slice().to_vec(),
    };
    match retry(client, async |client| client.move_status(&request).await).await {
        Err(Error::Server {
            code: Code::Unimplemented,
            ..
        }) => Ok(MoveStatusResponse::default()),
        result => result,
    }
}

/// Returns the source's status, or fails if it cannot move prefixes at all.
pub async fn source_status(source: &Client, prefixes: &Prefixes) -> Result<MoveStatusResponse, Failure> {
    let status = status(source, prefixes).await?;
    if !status.is_supported {
        return Err(unsupported());
    }
    Ok(status)
}

/// Returns the failure for a source that cannot move prefixes.
pub fn unsupported() -> Failure {
    let text = "--prefix needs a Dipper source whose cluster version has risen. Start all its members, and check it \
                with `dipperctl doctor`. Move an etcd to Dipper whole first";
    Failure::new(Exit::Error, text)
}

/// Fails if the keys with `prefixes` cannot move now, or if Kubernetes could not follow them.
pub async fn check_source(source: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    check_closable(source, prefixes).await?;
    kubernetes::check_movable(source, prefixes).await
}

/// Fails if the source would refuse to close the keys with `prefixes`.
async fn check_closable(source: &Client, prefixes: &Prefixes) -> Result<(), Failure> {
    let obstacle = source_status(source, prefixes).await?.obstacle;
    if !obstacle.is_empty() {
        return Err(Failure::new(Exit::Error, obstacle.trim_start_matches("dipper: ")));
    }
    Ok(())
}

/// Describes the first prefix that has no key on the source. It is probably misspelled.
pub async fn find_empty(source: &Client, prefixes: &Prefixes) -> Result<Option<String>, Error> {
    let describe = |prefix: &Bytes| {
        let prefix = prefix.escape_ascii();
        format!("the source has no key with the prefix \"{prefix}\". Check its spelling")
    };
    Ok(empty_prefix(source, prefixes).await?.map(describe))
}

/// Returns the first prefix that has no key in a cluster.
async fn empty_prefix<'a>(cluster: &Client, prefixes: &'a Prefixes) -> Result<Option<&'a Bytes>, Error> {
    for prefix in prefixes.as_slice() {
        let first = async |client: &Client| client.get(prefix.clone()).prefix().keys_only().limit(1).await;
        if retry(cluster, first).await?.kvs.is_empty() {
            return Ok(Some(prefix));
        }
    }
    Ok(None)
}

/// Takes one step of a move.
async fn take_step(client: &Client, step: Step) -> Result<MoveStepResponse, Error> {
    let request = MoveStep { step: Some(step) };
    retry(client, async |client| client.move_step(&request).await).await
}
