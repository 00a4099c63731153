//! Compares the form of Dipper's responses with etcd 3.7's: status, headers, trailers, DATA frames and HTTP chunks.
//! Small client libraries depend on it. `differential` and `gateway` compare the contents.
//!
//! ```text
//!   script        the requests for every RPC, which are sent by gRPC and through the JSON gateway
//!   unusual       malformed and compressed gRPC requests, and the HTTP routes that are not RPCs
//!   grpc, http    clients that describe a response as a `Shape`
//!   differences   the accepted differences, with their reasons
//! ```
//! `DIPPER_WIRE_BINARY` names another `dipper` to test instead of this build's.

mod differences;
mod grpc;
mod http;
mod script;
mod shape;
mod unusual;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use api::rpc::Rpc;
use serde_json::Value;
use testkit::{Cluster, Kind, ports::Port};

use self::{
    differences::{ACCEPTED, Difference},
    script::Step,
    shape::Shape,
};

/// The shapes of a server's responses, by the names of their requests.
type Shapes = BTreeMap<String, Shape>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Grpc,
    Gateway,
}

#[test]
#[ignore = "make test-compat: needs etcd 3.7"]
fn responses_have_the_headers_trailers_frames_and_chunks_of_etcd() {
    let dipper = match std::env::var_os("DIPPER_WIRE_BINARY") {
        Some(binary) => Kind::Other { binary: binary.into() },
        None => Kind::Dipper,
    };
    let (ours, theirs) = (observe(&dipper), observe(&Kind::etcd_37()));
    let found = differences::between(&ours, &theirs);

    // One cause affects many requests, so they share a line.
    let mut unlisted = BTreeMap::<String, Vec<&str>>::new();
    let is_accepted = |difference: &Difference| ACCEPTED.iter().any(|accepted| accepted.covers(difference));
    for difference in found.iter().filter(|difference| !is_accepted(difference)) {
        unlisted
            .entry(difference.to_string())
            .or_default()
            .push(difference.request);
    }
    let mut problems = Vec::new();
    for (difference, requests) in unlisted {
        let examples = requests[..requests.len().min(5)].join("; ");
        problems.push(format!("{difference}\n    in {} requests: {examples}", requests.len()));
    }
    for accepted in ACCEPTED {
        problems.extend(accepted.stale_parts(&found));
    }
    assert!(
        problems.is_empty(),
        "remove each difference, or list it in wire/differences.rs:\n{}",
        problems.join("\n")
    );
}

#[test]
fn every_rpc_and_route_has_a_row_in_the_wire_comparison() {
    let steps = script::steps("");
    for rpc in Rpc::ALL {
        // The steps of an RPC take turns on its gateway paths.
        let count = steps.iter().filter(|step| step.rpc == *rpc).count();
        assert!(count >= rpc.paths().len().max(1), "add {rpc:?} to wire/script.rs");
    }
    let source = include_str!("../../raft-node/api/src/web/http/mod.rs");
    let routes = source
        .split(".route(")
        .skip(1)
        .map(|call| call.split('"').nth(1).unwrap());
    let routes: BTreeSet<_> = routes.chain([doctor::MEMBERS_PAGE]).collect();
    assert!(routes.contains("/health"), "the routes have moved to another file");
    for route in routes {
        let matches = |path: &str| match route.split_once('{') {
            Some((parent, _)) => path.starts_with(parent),
            None => path == route,
        };
        let has_row = unusual::PAGES.iter().any(|(_, path)| matches(path));
        assert!(has_row, "add {route} to wire/unusual.rs");
    }
}

/// Sends all requests to new members of `kind`.
fn observe(kind: &Kind) -> Shapes {
    let mut shapes = Shapes::new();
    for protocol in [Protocol::Grpc, Protocol::Gateway] {
        // The script changes the membership right after the start, and hashes several passwords.
        let cluster = Cluster::start(kind.clone(), 1, &["--strict-reconfig-check=false", "--bcrypt-cost=4"]);
        run_script(cluster.address(0), protocol, &mut shapes);
        shapes.extend(match protocol {
            Protocol::Grpc => unusual::grpc_shapes(cluster.address(0)),
            Protocol::Gateway => unusual::http_shapes(cluster.address(0)),
        });
    }
    shapes
}

fn run_script(address: &str, protocol: Protocol, shapes: &mut Shapes) {
    let learner = Port::reserve();
    let steps = script::steps(&format!("http://{}", learner.address()));
    // The last successful response of each method, to which later requests refer.
    let mut responses = HashMap::<&str, Value>::new();
    for (at, step) in steps.iter().enumerate() {
        let Step { rpc, label, .. } = step;
        let turn = steps[..at].iter().filter(|earlier| earlier.rpc == *rpc).count();
        let request = step.request(&responses);
        let (name, (shape, response)) = match (protocol, rpc.paths()) {
            (Protocol::Grpc, _) => (
                format!("{}/{} {label}", rpc.service(), rpc.method()),
                grpc::call(address, *rpc, &request),
            ),
            (Protocol::Gateway, []) => continue,
            (Protocol::Gateway, paths) => {
                let path = format!("/v3/{}", paths[turn % paths.len()]);
                (format!("POST {path} {label}"), http::call(address, &path, &request))
            }
        };
        // A step that fails on both servers by mistake would compare nothing but its error.
        if !rpc.service().starts_with("dipper.") {
            assert_eq!(response.is_some(), step.succeeds, "{name}: {shape:?}");
        }
        responses.extend(response.map(|response| (rpc.method(), response)));
        assert!(
            shapes.insert(name, shape).is_none(),
            "{rpc:?} has two steps named {label:?}"
        );
    }
}

#[test]
fn range_larger_than_the_memory_for_responses_is_one_chunk() {
    read_mebibytes_as_json(24, 1);
}

#[test]
fn concurrent_json_ranges_that_exceed_the_budget_wait_for_each_other() {
    read_mebibytes_as_json(5, 16);
}

/// Lets `clients` clients read `keys` values of 1 MiB concurrently, from a member with 20 MiB for responses.
fn read_mebibytes_as_json(keys: u8, clients: usize) {
    // A request waits for memory until its deadline, which this election timeout raises from 7 s to 25 s.
    let cluster = Cluster::start(Kind::Dipper, 1, &["--memory-budget=32MiB", "--election-timeout=10000"]);
    let rpc = cluster.rpc(0);
    for key in 1..=keys {
        rpc.put(&[key], &vec![7; 1 << 20]).unwrap();
    }
    let address = cluster.address(0);
    let request = script::Request {
        messages: vec![serde_json::json!({"key": "AA==", "range_end": "AA=="})],
        ..script::Request::default()
    };
    std::thread::scope(|scope| {
        for _ in 0..clients {
            scope.spawn(|| {
                let (shape, response) = http::call(address, "/v3/kv/range", &request);
                assert_eq!(shape["status"], "200 OK");
                assert_eq!(shape["chunks"], "message");
                assert_eq!(response.unwrap()["kvs"].as_array().unwrap().len(), usize::from(keys));
            });
        }
    });
}
