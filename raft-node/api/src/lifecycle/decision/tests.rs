//! Scripts of requests, with the decisions that they get. Times are milliseconds since the link last changed.

use std::net::Ipv4Addr;

use super::*;
use crate::lifecycle::{
    Link::{CatchingUp, CutOff, Electing, Learner, Serving, Starting},
    library::Library::{EtcdGo, Go, Grpc, Java, Node},
};

const MS: Duration = Duration::from_millis(1);
const TIMEOUT_MS: u32 = 4_500;

/// A member, one of its connections, and the request that was decided last.
struct Script {
    start: Instant,
    facts: Facts,
    refusals: Refusals,
    trial: Option<Trial>,
    request: Request,
}

impl Script {
    /// Begins with a put whose client has waited for its handshake.
    fn new(link: Link, library: Library) -> Self {
        let start = Instant::now();
        Self {
            start,
            facts: Facts {
                now: start,
                link,
                link_since: start,
                has_leader: matches!(link, Serving | CatchingUp | Learner),
                has_served: link != Starting,
                is_drained: false,
                drain_delay: Duration::from_secs(10),
                request_timeout: Duration::from_secs(6),
            },
            refusals: Refusals::new(start),
            trial: Some(Trial::new(false, start)),
            request: Request {
                library,
                rpc: Rpc::Put,
                timeout: Some(TIMEOUT_MS * MS),
                fingerprint: 1,
                is_small: true,
                is_local: false,
                arrived_at: start,
                refusal_due_at: None,
            },
        }
    }

    fn make_local(&mut self, rpc: Rpc) {
        self.request.rpc = rpc;
        self.request.is_local = true;
    }

    /// Decides on a new attempt of the request, whose deadline stays the same.
    fn arrives(&mut self, ms: u32) -> String {
        self.request.arrived_at = self.start + ms * MS;
        self.request.timeout = self.request.timeout.map(|_| (TIMEOUT_MS - ms) * MS);
        self.request.refusal_due_at = None;
        self.wakes(ms)
    }

    /// Decides again on a request that was held.
    fn wakes(&mut self, ms: u32) -> String {
        self.facts.now = self.start + ms * MS;
        let connection = Connection {
            host: Ipv4Addr::LOCALHOST.into(),
            connected_at: self.start,
            trial: self.trial.as_mut(),
        };
        let decision = decide(&mut self.request, connection, &mut self.refusals, &self.facts);
        let action = match decision.action {
            Action::Hold(until) => format!("Hold({})", (until - self.start).as_millis()),
            action => format!("{action:?}"),
        };
        action + if decision.closes { " GOAWAY" } else { "" }
    }
}

#[test]
fn first_decision_follows_the_link_the_library_and_the_request() {
    type Variant = fn(&mut Script);
    let put: Variant = |_| {};
    let proxied: Variant = |script| script.trial = None;
    let large: Variant = |script| script.request.is_small = false;
    let urgent: Variant = |script| script.request.timeout = Some(300 * MS);
    let local: Variant = |script| script.make_local(Rpc::Range);
    let members: Variant = |script| script.make_local(Rpc::MemberList);
    let watch: Variant = |script| script.request.rpc = Rpc::Watch;
    let renewal: Variant = |script| script.request.rpc = Rpc::LeaseKeepAlive;
    let table = [
        (Serving, EtcdGo, put, "Admit"),
        (Electing, EtcdGo, put, "Hold(2000)"),
        (Electing, EtcdGo, urgent, "Hold(200)"),
        (Electing, EtcdGo, local, "Admit"),
        (Electing, Grpc, put, "Admit"),
        (CutOff, EtcdGo, put, "Refuse(GoError)"),
        (CutOff, EtcdGo, proxied, "Refuse(GoError)"),
        (CutOff, EtcdGo, local, "Admit"),
        (CutOff, EtcdGo, watch, "Refuse(GoStreamError)"),
        (CutOff, EtcdGo, renewal, "Hold(3000) GOAWAY"),
        (CutOff, Java, put, "Hold(3000) GOAWAY"),
        (CutOff, Node, put, "Hold(3000) GOAWAY"),
        (CutOff, Node, proxied, "Hold(3000)"),
        (CutOff, Node, watch, "Refuse(NodeStreamError)"),
        (CutOff, Grpc, put, "Admit GOAWAY"),
        (CutOff, Grpc, proxied, "Admit"),
        (CutOff, Grpc, local, "Admit"),
        (CatchingUp, EtcdGo, renewal, "Admit"),
        (CatchingUp, Java, put, "RefuseAfterClose(Reset) GOAWAY"),
        (CatchingUp, Java, large, "Admit GOAWAY"),
        (CatchingUp, Java, proxied, "Admit"),
        (CatchingUp, Go, put, "RefuseAfterClose(Reset) GOAWAY"),
        (CatchingUp, Go, watch, "Admit GOAWAY"),
        (CatchingUp, Node, put, "Admit GOAWAY"),
        (Starting, EtcdGo, local, "Refuse(GoError)"),
        (Starting, EtcdGo, members, "Admit"),
        (Learner, Node, put, "Refuse(NodeError) GOAWAY"),
    ];
    for (row, (link, library, variant, expected)) in table.into_iter().enumerate() {
        let mut script = Script::new(link, library);
        variant(&mut script);
        assert_eq!(script.wakes(0), expected, "row {row}: {link:?}, {library:?}");
    }
}

#[test]
fn held_request_is_decided_when_the_link_changes_or_its_time_is_up() {
    for (link, library, next_link, ms, expected) in [
        (Electing, EtcdGo, Serving, 100, "Admit"),
        (Electing, EtcdGo, CutOff, 100, "Refuse(GoError)"),
        (Electing, EtcdGo, Electing, 2_000, "Admit"),
        (Electing, Java, CutOff, 100, "Hold(3000) GOAWAY"),
        (CutOff, Java, Serving, 1_000, "Admit"),
        (CutOff, Java, CutOff, 3_000, "RefuseAfterClose(Reset) GOAWAY"),
        (CutOff, Node, Serving, 1_000, "Admit"),
        (CutOff, Node, CutOff, 3_000, "Refuse(NodeError)"),
    ] {
        let mut script = Script::new(link, library);
        assert!(script.arrives(0).starts_with("Hold"));
        script.facts.link = next_link;
        assert_eq!(script.wakes(ms), expected, "{link:?}, {library:?}, {next_link:?}");
    }
}

#[test]
fn go_request_that_keeps_returning_gets_a_goaway_and_is_then_admitted() {
    let mut script = Script::new(CatchingUp, EtcdGo);
    let refused = "Refuse(GoError)";
    assert_eq!(
        [0, 25, 50, 75, 100, 200].map(|ms| script.arrives(ms)),
        [refused, refused, refused, "Refuse(GoError) GOAWAY", refused, "Admit"]
    );
}

#[test]
fn member_that_has_long_been_cut_off_does_not_ask_a_client_to_reconnect() {
    let mut script = Script::new(CutOff, Grpc);
    assert_eq!([899, 900].map(|ms| script.arrives(ms)), ["Admit GOAWAY", "Admit"]);
}

#[test]
fn starting_member_slows_the_retries_of_a_go_request_without_a_timeout() {
    let mut script = Script::new(Starting, EtcdGo);
    script.request.timeout = None;
    assert_eq!(script.arrives(0), "Refuse(GoError)");
    assert_eq!(script.arrives(25), "Hold(125)");
    assert_eq!(script.wakes(125), "Refuse(GoError)");
    assert_eq!(script.arrives(150), "Hold(250)");
    script.facts.link = Serving;
    assert_eq!(script.wakes(160), "Admit");
}

#[test]
fn login_that_has_returned_admits_one_stream_of_the_go_client() {
    let mut script = Script::new(CatchingUp, EtcdGo);
    script.request.rpc = Rpc::Authenticate;
    assert_eq!([0, 200].map(|ms| script.arrives(ms)), ["Refuse(GoError)", "Admit"]);
    script.request.rpc = Rpc::Watch;
    script.request.fingerprint = 2;
    // Behind a proxy, clients of other libraries have the same host.
    script.request.library = Node;
    assert_eq!(script.arrives(205), "Refuse(NodeStreamError)");
    script.request.library = EtcdGo;
    script.request.fingerprint = 3;
    assert_eq!(
        [210, 220].map(|ms| script.arrives(ms)),
        ["Admit", "Refuse(GoStreamError)"]
    );
}

#[test]
fn drained_member_refuses_only_what_the_go_client_retries_often() {
    for (library, rpc, timeout_ms, is_direct, expected) in [
        (EtcdGo, Rpc::Put, TIMEOUT_MS, true, "Refuse(GoError)"),
        (EtcdGo, Rpc::Watch, TIMEOUT_MS, true, "Refuse(GoStreamError)"),
        (EtcdGo, Rpc::LeaseKeepAlive, TIMEOUT_MS, true, "Refuse(Reset)"),
        (EtcdGo, Rpc::Observe, TIMEOUT_MS, true, "Admit"),
        (EtcdGo, Rpc::MemberList, TIMEOUT_MS, true, "Admit"),
        (EtcdGo, Rpc::Put, TIMEOUT_MS, false, "Admit"),
        (EtcdGo, Rpc::Put, 499, true, "Admit"),
        (Go, Rpc::Put, TIMEOUT_MS, true, "Admit"),
        (Java, Rpc::Put, TIMEOUT_MS, true, "Admit"),
        (Node, Rpc::Put, TIMEOUT_MS, true, "Admit"),
    ] {
        let mut script = Script::new(Serving, library);
        script.facts.is_drained = true;
        script.request.rpc = rpc;
        script.request.timeout = Some(timeout_ms * MS);
        script.trial = script.trial.filter(|_| is_direct);
        assert_eq!(script.wakes(0), expected, "{library:?}, {rpc:?}, {timeout_ms} ms");
        if expected != "Admit" {
            assert_eq!(script.arrives(25), "Admit", "the retry of {rpc:?}");
        }
    }
}
