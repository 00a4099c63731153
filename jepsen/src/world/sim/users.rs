//! Users in the world: operators make them count, step by step through whatever goes wrong. From then on a guest tries to write
//! a key of somebody else, in transactions within transactions, and every member must refuse. Everybody else is root.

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
/// Transactions within each other.
const DEPTH_MAX: u64 = 4;

/// What everybody asks for who may do everything.
pub fn by_root(op: Op) -> Command {
    Command {
        op: Some(op),
        user: Principal::MEMBER.name,
        auth_revision: Principal::MEMBER.revision,
        ..Command::default()
    }
}

/// The changes after which the guest may read and write the key of its name, and nothing else.
fn steps() -> Vec<Change> {
    let mut steps = Vec::new();
    for name in ["root", GUEST] {
        let (user, role) = (name.to_owned(), name.to_owned());
        let add = AuthUserAddRequest {
            name: name.to_owned(),
            // Nobody logs in here.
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
    /// The next step, or the guest's next attempt.
    pub fn guest(&mut self) {
        if !self.is_faulty {
            return;
        }
        let next = self.rng.between(50 * MS, S);
        self.after(next, Event::Guest);
        let at = self.rng.below(self.members() as u64) as usize;
        let command = match steps().into_iter().nth(self.users_made) {
            Some(change) => by_root(Op::ChangeAuth(ChangeAuth { change: Some(change) })),
            None => self.attempt(),
        };
        self.ask_to_change(at, command);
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
            op: Some(Op::Txn(ReplicatedTxn::new(txn).expect("it is not that deep"))),
            user: GUEST.into(),
            auth_revision: u64::MAX,
            ..Command::default()
        }
    }

    /// A change of users, or an attempt of the guest, was applied.
    pub fn check_guest(&mut self, command: &Command, result: &Result<Response, Error>) {
        match &command.op {
            Some(Op::ChangeAuth(change)) => {
                let made = steps().iter().position(|step| Some(step) == change.change.as_ref());
                // Whoever asks twice hears that it is there.
                self.users_made = self.users_made.max(made.map_or(0, |made| made + 1));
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
