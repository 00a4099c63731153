//! Resolves the host names of one peer, without waiting for a name server that does not respond.
//!
//! A network cut often includes the name server, and the C library repeats a lost query only after 5 s. So while a
//! lookup is slow, dials use the last addresses that the name had. The handshake checks who responds there.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::{
    net::lookup_host,
    sync::SetOnce,
    time::{Instant, timeout_at},
};

use crate::limits::{PEER_LOOKUP_MAX, PEER_LOOKUP_SLOW};

/// The latest lookup of each `HOST:PORT`.
#[derive(Default)]
pub(super) struct Resolver(Mutex<BTreeMap<String, Lookup>>);

#[derive(Clone)]
struct Lookup {
    began: Instant,
    result: Arc<SetOnce<Result<Vec<SocketAddr>, String>>>,
    /// The result of the last successful lookup before this one.
    previous: Option<Vec<SocketAddr>>,
}

impl Resolver {
    /// Returns the addresses of `authority`.
    pub async fn resolve(&self, authority: &str) -> Result<Vec<SocketAddr>, String> {
        let name = authority.to_owned();
        let query = async move { Ok(lookup_host(name).await?.collect()) };
        self.join_or_start(authority, query).addresses().await
    }

    /// Returns the running lookup of `authority`, or starts `query`. Lookups are shared because each occupies a thread.
    fn join_or_start(
        &self,
        authority: &str,
        query: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> Lookup {
        let mut lookups = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = match lookups.get(authority).map(|last| (last, last.result.get())) {
            Some((last, None)) if last.began.elapsed() < PEER_LOOKUP_MAX => return last.clone(),
            Some((_, Some(Ok(addresses)))) => Some(addresses.clone()),
            Some((last, _)) => last.previous.clone(),
            None => None,
        };
        let lookup = Lookup {
            began: Instant::now(),
            result: Arc::default(),
            previous,
        };
        let result = Arc::clone(&lookup.result);
        tokio::spawn(async move { result.set(query.await.map_err(|error| error.to_string())) });
        lookups.insert(authority.to_owned(), lookup.clone());
        lookup
    }
}

impl Lookup {
    async fn addresses(self) -> Result<Vec<SocketAddr>, String> {
        let patience = self.previous.as_ref().map_or(PEER_LOOKUP_MAX, |_| PEER_LOOKUP_SLOW);
        match timeout_at(self.began + patience, self.result.wait()).await {
            Ok(result) => result.clone(),
            Err(_) => self.previous.ok_or_else(|| "the DNS lookup timed out".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    fn addresses(host: u8) -> Vec<SocketAddr> {
        vec![([192, 0, 2, host], 2380).into()]
    }

    #[tokio::test]
    async fn slow_lookup_gives_the_last_addresses_until_it_ends() {
        let resolver = Resolver::default();
        // A first lookup has nothing to fall back on.
        let slow = resolver.join_or_start("a", async {
            sleep(2 * PEER_LOOKUP_SLOW).await;
            Ok(addresses(1))
        });
        assert_eq!(slow.addresses().await, Ok(addresses(1)));

        let (respond, response) = oneshot::channel();
        let held = resolver.join_or_start("a", async { Ok(response.await.unwrap()) });
        assert_eq!(held.clone().addresses().await, Ok(addresses(1)));
        let joined = resolver.join_or_start("a", ready(Ok(addresses(9))));
        assert_eq!(joined.addresses().await, Ok(addresses(1)));

        respond.send(addresses(2)).unwrap();
        held.result.wait().await;
        let next = resolver.join_or_start("a", pending());
        assert_eq!(next.addresses().await, Ok(addresses(2)));
        assert_eq!(resolver.join_or_start("b", pending()).previous, None);
    }

    #[tokio::test]
    async fn failed_lookup_is_reported_but_keeps_the_last_addresses() {
        let resolver = Resolver::default();
        for (result, expected) in [
            (Ok(addresses(1)), Ok(addresses(1))),
            (Ok(addresses(2)), Ok(addresses(2))),
            (Err(io::Error::other("no such name")), Err("no such name".to_owned())),
        ] {
            let lookup = resolver.join_or_start("a", ready(result));
            lookup.result.wait().await;
            assert_eq!(lookup.addresses().await, expected);
        }
        let hung = resolver.join_or_start("a", pending());
        assert_eq!(hung.addresses().await, Ok(addresses(2)));
    }
}
