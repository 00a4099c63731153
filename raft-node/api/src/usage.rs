//! Request statistics for `dipperctl top` and the console, collected only while there is a subscriber.
//!
//! ```text
//!   no subscriber   a request costs one atomic load
//!   subscribers     each request is added to each subscriber's lists by client, user, method, prefix and key
//! ```
//! When a list is full, it evicts the 50% of its rows that have the fewest operations. This bounds memory and keeps the
//! heavy hitters.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use proto::usage::{Asked, Behind, Order, TopRequest, TopResponse};

use crate::limits::{USAGE_NAME_BYTES_MAX, USAGE_ROWS_MAX};
use dipper_watch::Watchers;

/// One unary request, or one operation on a stream.
#[derive(Clone, Debug, Default)]
pub struct Request<'a> {
    pub client: &'a str,
    pub user: &'a [u8],
    pub method: &'a str,
    /// The request's key, or the first key of its range or transaction. Empty for requests without a key.
    pub key: &'a [u8],
    /// The amounts that this request adds to the statistics, such as bytes and duration. The `name` field is unused.
    pub asked: Asked,
}

/// Returns whether `request` matches a subscriber's filter. An empty filter field matches everything.
fn matches_filter(filter: &TopRequest, request: &Request<'_>) -> bool {
    let matches = |wanted: &[u8], is: &[u8]| wanted.is_empty() || wanted == is;
    matches(filter.client.as_bytes(), request.client.as_bytes())
        && matches(&filter.user, request.user)
        && matches(filter.method.as_bytes(), request.method.as_bytes())
        && request.key.starts_with(&filter.prefix)
}

/// Request totals grouped by name.
#[derive(Debug, Default)]
pub struct List(HashMap<Box<[u8]>, Asked>);

impl List {
    fn add(&mut self, name: &[u8], asked: &Asked) {
        let name = &name[..name.len().min(USAGE_NAME_BYTES_MAX)];
        if let Some(known) = self.0.get_mut(name) {
            *known += asked;
            return;
        }
        if self.0.len() >= USAGE_ROWS_MAX {
            let mut counts: Vec<_> = self.0.values().map(|asked| asked.operations).collect();
            let (_, middle, _) = counts.select_nth_unstable(USAGE_ROWS_MAX / 2);
            let middle = *middle;
            self.0.retain(|_, asked| asked.operations > middle);
        }
        self.0.insert(name.into(), asked.clone());
    }

    /// Returns the top `rows` rows by `order`, largest first.
    pub fn largest(self, rows: usize, order: Order) -> Vec<Asked> {
        let named = |(name, asked): (Box<[u8]>, _)| Asked {
            name: name.into_vec().into(),
            ..asked
        };
        let mut all: Vec<_> = self.0.into_iter().map(named).collect();
        // Break ties by name, so that the order is stable between samples.
        all.sort_by(|a, b| order.of(b).cmp(&order.of(a)).then_with(|| a.name.cmp(&b.name)));
        all.truncate(rows);
        all
    }
}

/// Statistics collected since a subscriber's previous sample.
#[derive(Debug, Default)]
pub struct Lists {
    pub all: Asked,
    pub clients: List,
    pub users: List,
    pub methods: List,
    pub prefixes: List,
    pub keys: List,
}

impl Lists {
    fn add(&mut self, request: &Request<'_>) {
        let asked = &request.asked;
        self.all += asked;
        self.clients.add(request.client.as_bytes(), asked);
        self.methods.add(request.method.as_bytes(), asked);
        if !request.user.is_empty() {
            self.users.add(request.user, asked);
        }
        if !request.key.is_empty() {
            self.prefixes.add(prefix(request.key), asked);
            self.keys.add(request.key, asked);
        }
    }
}

/// Returns the prefix under which `key` is counted: up to its first two `/`-separated directories. For example,
/// `/a/b/c/d` gives `/a/b/`, and `/a/b` gives `/a/`.
fn prefix(key: &[u8]) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let last = slashes.take(2).last();
    last.map_or(key, |(at, _)| &key[..=at])
}

/// Builds this member's usage report for an interval of `micros` microseconds, with the top `rows` rows of each list.
/// The caller fills in `leases`.
pub fn report(lists: Lists, watchers: &Watchers, micros: u64, (rows, order): (usize, Order)) -> TopResponse {
    let first = |list: List| list.largest(rows, order);
    let behind = watchers
        .lagging(rows)
        .into_iter()
        .map(|(client, range, revisions)| Behind {
            client: client_label(client),
            key: range.from().clone(),
            range_end: range
                .to()
                .filter(|_| !matches!(range, proto::KeyRange::Key(_)))
                .unwrap_or_default(),
            revisions,
        });
    TopResponse {
        micros,
        all: Some(lists.all),
        clients: first(lists.clients),
        users: first(lists.users),
        methods: first(lists.methods),
        prefixes: first(lists.prefixes),
        keys: first(lists.keys),
        watches: watchers.watches() as u64,
        behind: behind.collect(),
        ..TopResponse::default()
    }
}

/// Returns a client's display name, which is its IP address. Loopback clients all share one address, so their names
/// include the port.
pub fn client_label(client: Option<SocketAddr>) -> String {
    match client {
        Some(address) if address.ip().to_canonical().is_loopback() => address.to_string(),
        Some(address) => address.ip().to_canonical().to_string(),
        None => "socket".to_owned(),
    }
}

/// The usage subscribers and the statistics of each.
#[derive(Debug, Default)]
pub struct Usage {
    subscriber_count: AtomicUsize,
    subscribers: Mutex<BTreeMap<u64, (TopRequest, Lists)>>,
}

impl Usage {
    /// Returns whether there is a subscriber, and requests must therefore be counted.
    pub fn has_subscribers(&self) -> bool {
        self.subscriber_count.load(Ordering::Relaxed) > 0
    }

    /// Adds a request to the lists of every subscriber whose filter matches.
    pub fn count(&self, request: &Request<'_>) {
        for (filter, lists) in self.subscribers().values_mut() {
            if matches_filter(filter, request) {
                lists.add(request);
            }
        }
    }

    fn subscribers(&self) -> MutexGuard<'_, BTreeMap<u64, (TopRequest, Lists)>> {
        self.subscribers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A subscription to usage statistics, cancelled on drop.
#[derive(Debug)]
pub struct Subscription {
    usage: Arc<Usage>,
    number: u64,
}

impl Subscription {
    pub fn new(usage: Arc<Usage>, request: TopRequest) -> Self {
        let mut subscribers = usage.subscribers();
        let number = subscribers.last_key_value().map_or(0, |(last, _)| last + 1);
        subscribers.insert(number, (request, Lists::default()));
        usage.subscriber_count.store(subscribers.len(), Ordering::Relaxed);
        drop(subscribers);
        Self { usage, number }
    }

    /// Returns an ID that is unique among the current subscribers.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns and resets the statistics collected since the previous call.
    pub fn take(&self) -> Lists {
        let mut subscribers = self.usage.subscribers();
        let lists = subscribers.get_mut(&self.number).map(|(_, lists)| mem::take(lists));
        lists.unwrap_or_default()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut subscribers = self.usage.subscribers();
        subscribers.remove(&self.number);
        self.usage.subscriber_count.store(subscribers.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request<'a>(client: &'a str, key: &'a [u8]) -> Request<'a> {
        Request {
            client,
            key,
            method: "Put",
            asked: Asked {
                operations: 1,
                ..Asked::default()
            },
            ..Request::default()
        }
    }

    fn names(list: List) -> Vec<String> {
        let rows = list.largest(usize::MAX, Order::Operations);
        rows.iter()
            .map(|row| String::from_utf8_lossy(&row.name).into_owned())
            .collect()
    }

    #[test]
    fn usage_statistics_keep_the_busiest_entry_when_the_row_limit_is_reached() {
        let mut list = List::default();
        let one = &request("", b"").asked;
        for number in 0..10 * USAGE_ROWS_MAX as u64 {
            list.add(&number.to_be_bytes(), one);
            list.add(b"flood", one);
            assert!(list.0.len() <= USAGE_ROWS_MAX);
        }
        assert_eq!(names(list)[0], "flood");
    }

    #[test]
    fn each_subscriber_counts_a_request_once_if_it_matches_the_subscribed_key_prefix() {
        let usage = Arc::new(Usage::default());
        assert!(!usage.has_subscribers());
        let all = Subscription::new(Arc::clone(&usage), TopRequest::default());
        let pods = TopRequest {
            prefix: "/registry/pods/".into(),
            ..TopRequest::default()
        };
        let pods = Subscription::new(Arc::clone(&usage), pods);
        for (client, key) in [
            ("a", &b"/registry/pods/x/1"[..]),
            ("b", b"/registry/pods/x/1"),
            ("b", b"order/1"),
            ("b", b"plain"),
        ] {
            usage.count(&request(client, key));
        }
        let lists = all.take();
        assert_eq!(lists.all.operations, 4);
        assert_eq!(names(lists.clients), ["b", "a"]);
        assert_eq!(names(lists.prefixes), ["/registry/pods/", "order/", "plain"]);
        assert_eq!(names(lists.keys), ["/registry/pods/x/1", "order/1", "plain"]);
        assert_eq!(all.take().all, Asked::default());
        assert_eq!(pods.take().all.operations, 2);
        drop((all, pods));
        assert!(!usage.has_subscribers());
    }
}
