//! Checks the RPC table against the protos that clients are generated from.

use api::rpc::Rpc;
use prost::Message;
use prost_types::FileDescriptorSet;

#[test]
fn rpc_table_matches_the_protos() {
    let mut described = Vec::new();
    for file in FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            for method in &service.method {
                let kind = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => "unary",
                    (false, true) => "server_stream",
                    (true, true) => "bidi_stream",
                    (true, false) => "client_stream",
                };
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                described.push((path, kind));
            }
        }
    }
    let row = |rpc: &Rpc| (format!("/{}/{}", rpc.service(), rpc.method()), rpc.kind());
    let mut table: Vec<_> = Rpc::ALL.iter().map(row).collect();
    for (path, _) in &table {
        let found = Rpc::of(path).unwrap();
        assert_eq!(row(&found).0, *path);
    }
    described.sort();
    table.sort();
    assert_eq!(table, described);
}
