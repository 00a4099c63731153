//! Creates the user `root` and enables authentication, for `--initial-root-password-file`.
//!
//! ```text
//!   auth revision   1 --add role--> 2 --add user--> 3 --grant role--> 4 --enable--> done
//! ```
//! The replicated state alone determines the next step, so any member can continue after a crash or an election. A
//! step that is applied twice fails or does nothing. Any other change to users or roles, including `auth disable`,
//! leaves this sequence for good, because the auth revision only grows.
//!
//! While a step remains, the member rejects every RPC and does not report that it is ready. That includes a member
//! that joins with an empty state and has not received the cluster's users yet.

use std::{sync::Arc, time::Duration};

use api::auth::{Passwords, new_token_key};
use host::audit::Fields;
use kv::auth::{Auth, ROOT};
use proto::{
    Error,
    etcdserverpb::{AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest},
    node::{ChangeAuth, Command, EnableAuth, change_auth::Change, command::Op},
};
use replica::Input;
use slog::{info, warn};
use tokio::time::{Instant, sleep};

use crate::{
    config::RootPassword,
    node::{Node, audit},
};

const NO_FILE: Error = Error::Unavailable("the password file is missing. Put it back, and restart this member");
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Interval at which a cluster that has its root user is checked for a fill.
const FILL_POLL_EVERY: Duration = Duration::from_millis(500);
/// Interval between warnings while the steps fail. Failures are normal for a moment, until the first election.
const WARN_EVERY: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    AddRole,
    AddUser,
    GrantRole,
    Enable,
}

/// Proposes the remaining steps. Followers do so too, because during a rolling restart the leader may not have the
/// flag yet.
pub async fn create(node: Arc<Node>, passwords: Arc<Passwords>, password: RootPassword) {
    let mut warned_at = Instant::now();
    while next_step(node.latest().auth()).is_some() || may_take_other_users(&node) {
        if next_step(node.latest().auth()).is_none() {
            sleep(FILL_POLL_EVERY).await;
            continue;
        }
        if !is_awaited(&node) || !*node.published.serving.borrow() {
            sleep(POLL_EVERY).await;
            continue;
        }
        if let Err(error) = propose_next_step(&node, &passwords, &password).await {
            if warned_at.elapsed() >= WARN_EVERY {
                warned_at = Instant::now();
                warn!(node.logger, "cannot enable authentication yet: clients are rejected until then";
                    "error" => %error, "flag" => "initial-root-password-file");
            }
            sleep(POLL_EVERY).await;
        }
    }
}

/// Returns whether the cluster is a standby or can become one. Its source's users may bring it back to the first step.
fn may_take_other_users(node: &Node) -> bool {
    let view = node.latest();
    view.revision() <= 1 || view.membership().follows
}

async fn propose_next_step(node: &Node, passwords: &Passwords, password: &RootPassword) -> Result<(), Error> {
    // A lagging member must not repeat a step that an operator has undone since.
    let deadline = Instant::now() + node.limits.request_timeout;
    node.query(deadline, |waiter, deadline| Input::Read { waiter, deadline })
        .await?;
    let Some(step) = next_step(node.latest().auth()) else {
        return Ok(());
    };
    let password = password.expose().ok_or(NO_FILE);
    let change = match step {
        Step::AddRole => Change::AddRole(AuthRoleAddRequest { name: ROOT.to_owned() }),
        Step::AddUser => Change::AddUser(AuthUserAddRequest {
            name: ROOT.to_owned(),
            hashed_password: kv::auth::encoded(&passwords.hash(password?.to_owned()).await?),
            ..AuthUserAddRequest::default()
        }),
        Step::GrantRole => Change::GrantRole(AuthUserGrantRoleRequest {
            user: ROOT.to_owned(),
            role: ROOT.to_owned(),
        }),
        Step::Enable => Change::Enable(EnableAuth {
            token_key: new_token_key(),
        }),
    };
    let command = Command::from(Op::ChangeAuth(ChangeAuth { change: Some(change) }));
    match node.propose_own(command).await {
        Ok(_) if step == Step::Enable => {
            info!(node.logger, "created the user root and enabled authentication");
            audit::record("InitialRootUser", Fields::default());
        }
        // These two errors mean that another member was faster.
        Ok(_) | Err(Error::RoleAlreadyExist | Error::UserAlreadyExist) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns the next step, or `None` if authentication is enabled or was configured in some other way.
fn next_step(auth: &Auth) -> Option<Step> {
    if auth.is_enabled() || auth.users().chain(auth.roles()).any(|name| name != ROOT) {
        return None;
    }
    let has_role = auth.roles().next().is_some();
    let user_has_role = auth.user(ROOT.as_bytes()).map(kv::auth::User::is_root);
    match (auth.revision(), has_role, user_has_role) {
        (1, false, None) => Some(Step::AddRole),
        (2, true, None) => Some(Step::AddUser),
        (3, true, Some(false)) => Some(Step::GrantRole),
        (4, true, Some(true)) => Some(Step::Enable),
        _ => None,
    }
}

/// Returns whether a member with `--initial-root-password-file` must reject clients because authentication is still to
/// be enabled. A cluster that follows another one takes its users from there, so the steps wait until it stops following.
pub fn is_awaited(node: &Node) -> bool {
    let view = node.published.view.load();
    next_step(view.auth()).is_some() && !view.membership().follows
}

/// Waits until [`is_awaited`] is false.
pub async fn wait_until_created(node: &Node) {
    while is_awaited(node) {
        sleep(POLL_EVERY).await;
    }
}
