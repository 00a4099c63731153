//! Authentication in the simulator. An operator enables it step by step during the faults. A guest then tries to write
//! a forbidden key in nested transactions, and every member must refuse. All other clients act as root.

use super::{
    swarm::{MS, S},
    world::{Event, World},
};
use kv::{Principal, Response};
use proto::{
    Error, ReplicatedTxn,
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, PutRequest,
        RangeRequest, RequestOp, TxnRequest, request_op::Request,
    },
    node::{ChangeAuth, Command, EnableAuth, change_auth::Change, command::Op},
};

const GUEST: &str = "guest";
/// Exclusive upper bound on the nesting depth of the guest's transactions.
const DEPTH_MAX: u64 = 4;

/// Wraps an operation in a command with full permissions.
pub fn by_root(op: Op) -> Command {
    Command {
        op: Some(op),
        user: Principal::MEMBER.name,
        auth_revision: Principal::MEMBER.revision,
        ..Command::default()
    }
}

/// Returns the sequence of auth changes that sets up the guest user, who may then read and write only the key `guest`.
fn steps() -> Vec<Change> {
    let mut steps = Vec::new();
    for name in ["root", GUEST] {
        let (user, role) = (name.to_owned(), name.to_owned());
        let add = AuthUserAddRequest {
            name: name.to_owned(),
            // Simulated users never log in.
            options: Some(proto::authpb::UserAddOptions { no_password: true }),
            ..AuthUserAddRequest::default()
        };
        steps.extend([
            Change::AddUser(add),
            Change::AddRole(AuthRoleAddRequest { name: name.to_owned() }),
            Change::GrantRole(AuthUserGrantRoleRequest { user, role }),
        ]);
    }
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: GUEST.into(),
        ..Permission::default()
    };
    steps.extend([
        Change::GrantPermission(AuthRoleGrantPermissionRequest {
            name: GUEST.to_owned(),
            perm: Some(perm),
        }),
        Change::Enable(EnableAuth {
            token_key: vec![7; 32].into(),
        }),
    ]);
    steps
}

fn nested(request: Request, depth: u64) -> TxnRequest {
    let inner = match depth {
        0 => request,
        _ => Request::RequestTxn(nested(request, depth - 1)),
    };
    TxnRequest {
        success: vec![RequestOp { request: Some(inner) }],
        ..TxnRequest::default()
    }
}

impl World {
    /// Submits the next auth change or, once all are applied, the guest's next attempt.
    pub fn guest(&mut self) {
        if !self.is_faulty {
            return;
        }
        let next = self.rng.between(50 * MS, S);
        self.after(next, Event::Guest);
        let at = self.random_node();
        let command = match steps().into_iter().nth(self.auth_steps_applied) {
            Some(change) => by_root(Op::ChangeAuth(ChangeAuth { change: Some(change) })),
            None => self.attempt(),
        };
        self.submit_operator_command(at, command);
    }

    fn attempt(&mut self) -> Command {
        let request = if self.rng.permille(200) {
            Request::RequestRange(RangeRequest {
                key: GUEST.into(),
                ..RangeRequest::default()
            })
        } else {
            Request::RequestPut(PutRequest {
                key: "not own".into(),
                ..PutRequest::default()
            })
        };
        let txn = nested(request, self.rng.below(DEPTH_MAX));
        Command {
            op: Some(Op::Txn(ReplicatedTxn::new(txn).expect("the depth is within the limit"))),
            user: GUEST.into(),
            auth_revision: u64::MAX,
            ..Command::default()
        }
    }

    /// Checks the result of an applied auth change or guest attempt.
    pub fn check_guest(&mut self, command: &Command, result: &Result<Response, Error>) {
        match &command.op {
            Some(Op::ChangeAuth(change)) => {
                let made = steps().iter().position(|step| Some(step) == change.change.as_ref());
                // Count the step as applied even if `result` is an error, which only means that the step was submitted
                // twice.
                self.auth_steps_applied = self.auth_steps_applied.max(made.map_or(0, |made| made + 1));
            }
            Some(Op::Txn(txn)) => {
                let is_read = is_read(txn);
                match result {
                    Ok(_) if is_read => {}
                    Err(Error::PermissionDenied) if !is_read => {}
                    other => panic!("a guest asks for {:?} and gets {other:?}", command.op),
                }
            }
            _ => {}
        }
    }
}

fn is_read(txn: &TxnRequest) -> bool {
    txn.success.iter().all(|op| match &op.request {
        Some(Request::RequestTxn(txn)) => is_read(txn),
        Some(Request::RequestRange(_)) => true,
        _ => false,
    })
}
