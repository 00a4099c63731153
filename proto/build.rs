//! Compiles the .proto files with protox, so no system protoc is needed. Generated code exists only in OUT_DIR.

use std::{env, fs, io, path::PathBuf};

const PROTOS: [&str; 23] = [
    "etcd/kv.proto",
    "etcd/auth.proto",
    "etcd/lease.proto",
    "etcd/rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "node/archive.proto",
    "node/auto.proto",
    "node/command.proto",
    "node/journal.proto",
    "node/lineage.proto",
    "node/moves.proto",
    "node/peer.proto",
    "node/restores.proto",
    "node/users.proto",
    "dipper/cluster.proto",
    "dipper/follow.proto",
    "dipper/history.proto",
    "dipper/operations.proto",
    "dipper/overview.proto",
    "dipper/recovery.proto",
    "dipper/restore.proto",
    "dipper/usage.proto",
];

/// Messages that contain secrets and must not derive `Debug`.
const SECRET: [&str; 7] = [
    "etcdserverpb.AuthenticateRequest",
    "etcdserverpb.AuthenticateResponse",
    "etcdserverpb.AuthUserAddRequest",
    "etcdserverpb.AuthUserChangePasswordRequest",
    "authpb.User",
    "dipper.node.EnableAuth",
    "dipper.node.AuthState",
];

fn main() -> io::Result<()> {
    for proto in PROTOS {
        println!("cargo:rerun-if-changed={proto}");
    }
    let mut compiler = protox::Compiler::new(["etcd", "node", "."]).map_err(io::Error::other)?;
    compiler
        .include_imports(true)
        .open_files(PROTOS)
        .map_err(io::Error::other)?;
    let files = compiler.file_descriptor_set();
    let mut prost = tonic_prost_build::Config::new();
    // Decode keys and values as `Bytes` slices of the request buffer, without copying.
    prost.bytes(["."]);
    // `src/secrets.rs` implements a redacted `Debug` for the messages in `SECRET`.
    prost.skip_debug(SECRET);
    prost.type_attribute(".dipper.node.Lineage", "#[derive(Eq, Hash)]");
    // Keep `Command` small.
    prost.boxed(".dipper.node.PrefixMove.arrival");
    prost.boxed(".dipper.node.Follow.opening");
    prost.boxed(".dipper.node.Follow.heartbeat");
    prost.boxed(".dipper.node.RestoreStep.step.commit_refill");
    prost.boxed(".dipper.node.Staging.refill");
    prost.boxed(".dipper.node.MoveStep.step.receive");
    prost.boxed(".dipper.node.RestoreStep.step.stage");
    prost.extern_path(".dipper.node.ReplicatedTxn", "crate::ReplicatedTxn");
    let out = PathBuf::from(env::var("OUT_DIR").map_err(io::Error::other)?);
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    tonic_prost_build::configure()
        .build_server(env::var_os("CARGO_FEATURE_SERVER").is_some())
        .build_client(env::var_os("CARGO_FEATURE_CLIENT").is_some())
        .build_transport(false)
        .codec_path("crate::codec::FittingBuffers")
        .out_dir(out)
        .compile_fds_with_config(files, prost)
}
