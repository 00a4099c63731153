//! Service discovery: registers one instance of `api.example.test`, and prints all instances whenever they change.
//!
//! ```console
//! $ cargo run -p dipper-client --example discovery -- 127.0.0.1:2379 a 10.0.0.1:8080
//! $ cargo run -p dipper-client --example discovery -- 127.0.0.1:2379 b 10.0.0.2:8080
//! ```
//!
//! The keys have the layout of CoreDNS's `etcd` plugin. With this Corefile, `dig @127.0.0.1 -p 1053 api.example.test`
//! returns the running instances, as A or SRV records:
//!
//! ```text
//! example.test:1053 {
//!     bind 127.0.0.1
//!     etcd {
//!         endpoint http://127.0.0.1:2379
//!     }
//! }
//! ```

use std::{env, error::Error, net::SocketAddr, pin::pin};

use dipper_client::{Client, prelude::*};

/// The labels of `api.example.test`, in reverse.
const SERVICE: &str = "/skydns/test/example/api/";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [endpoints, name, address] = &arguments[..] else {
        return Err("usage: discovery ENDPOINTS NAME IP:PORT".into());
    };
    let address: SocketAddr = address.parse()?;
    let client = Client::builder().endpoints(endpoints.split(',')).connect().await?;

    let record = format!(r#"{{"host":"{}","port":{},"ttl":5}}"#, address.ip(), address.port());
    let mut registration = client.register(format!("{SERVICE}{name}"), record).await?;
    let instances = client.cache(SERVICE).await?;

    let mut changes = instances.subscribe();
    let mut interrupted = pin!(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            Some(state) = registration.changed() => println!("this instance: {state:?}"),
            Some(_) = changes.next() => {
                let view = instances.view();
                let records: Vec<_> = view.entries().map(|kv| String::from_utf8_lossy(&kv.value)).collect();
                println!("instances: {}", records.join(" "));
            }
            _ = &mut interrupted => return Ok(registration.deregister().await?),
        }
    }
}
