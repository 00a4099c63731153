//! Request statistics for `dipperctl top` and the console, collected only while there is a subscriber.
//!
//! ```text
//!   no subscriber   a request costs one atomic load
//!   subscribers     each request is added to each subscriber's lists by client, user, method, prefix and key
//! ```
//! A client is a host and a user, so the many short connections of a shell loop add up in one row.
//!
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

use bytes::Bytes;
use proto::usage::{Asked, Behind, Order, TopRequest, TopResponse};

use crate::limits::{USAGE_NAME_BYTES_MAX, USAGE_ROWS_MAX};
use dipper_watch::Watchers;

/// One unary request, or one operation on a stream.
#[derive(Clone, Debug, Default)]
pub struct Request<'a> {
    /// The client's [`host_label`].
    pub client: &'a str,
    pub user: &'a [u8],
    pub method: &'static str,
    /// The request's key, or the first key of its range or transaction. Empty for requests without a key.
    pub key: &'a [u8],
    /// The amounts that this request adds to the statistics, such as bytes and duration. Only the counters are used.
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

/// Request totals grouped by name. Each row also has a `Detail`.
#[derive(Debug, Default)]
pub struct List<Detail = ()>(HashMap<Box<[u8]>, (Totals, Detail)>);

/// The counters of an [`Asked`], which take a quarter of its size.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    operations: u64,
    failures: u64,
    received_bytes: u64,
    sent_bytes: u64,
    micros: u64,
}

impl Totals {
    fn add(&mut self, asked: &Asked) {
        self.operations += asked.operations;
        self.failures += asked.failures;
        self.received_bytes += asked.received_bytes;
        self.sent_bytes += asked.sent_bytes;
        self.micros += asked.micros;
    }

    fn named(self, name: Bytes) -> Asked {
        Asked {
            name,
            operations: self.operations,
            failures: self.failures,
            received_bytes: self.received_bytes,
            sent_bytes: self.sent_bytes,
            micros: self.micros,
            ..Asked::default()
        }
    }
}

impl<Detail: Default> List<Detail> {
    fn add(&mut self, name: &[u8], asked: &Asked) {
        self.add_with(name, asked, |_| {});
    }

    fn add_with(&mut self, name: &[u8], asked: &Asked, update: impl FnOnce(&mut Detail)) {
        let name = truncated(name);
        let (totals, detail) = if let Some(known) = self.0.get_mut(name) {
            known
        } else {
            self.evict_if_full();
            self.0.entry(name.into()).or_default()
        };
        totals.add(asked);
        update(detail);
    }

    fn evict_if_full(&mut self) {
        if self.0.len() >= USAGE_ROWS_MAX {
            let mut counts: Vec<_> = self.0.values().map(|(totals, _)| totals.operations).collect();
            let (_, middle, _) = counts.select_nth_unstable(USAGE_ROWS_MAX / 2);
            let middle = *middle;
            self.0.retain(|_, (totals, _)| totals.operations > middle);
        }
    }

    /// Returns the top `rows` rows by `order`, largest first.
    fn largest(self, rows: usize, order: Order) -> impl Iterator<Item = (Asked, Detail)> {
        let all = self.0.into_iter();
        let mut all: Vec<_> = all
            .map(|(name, (totals, detail))| (totals.named(name.into_vec().into()), detail))
            .collect();
        // Break ties by name, so that the order is stable between samples.
        all.sort_by(|(a, _), (b, _)| order.of(b).cmp(&order.of(a)).then_with(|| a.name.cmp(&b.name)));
        all.into_iter().take(rows)
    }
}

fn truncated(name: &[u8]) -> &[u8] {
    &name[..name.len().min(USAGE_NAME_BYTES_MAX)]
}

/// One client's use of one method. Weights are in the unit of the subscriber's order.
///
/// The Boyer-Moore majority vote finds the main prefix in constant space.
#[derive(Debug, Default)]
pub struct Activity {
    method: &'static str,
    weight: u64,
    /// The only prefix that can have the majority of `weight`.
    candidate: Vec<u8>,
    /// The candidate's weight that other prefixes have not cancelled.
    lead: u64,
    /// The candidate's weight since it was chosen, which is a lower bound of its total.
    candidate_weight: u64,
}

impl Activity {
    fn add(&mut self, prefix: &[u8], weight: u64) {
        self.weight += weight;
        if self.candidate == prefix {
            self.lead += weight;
            self.candidate_weight += weight;
        } else if weight <= self.lead {
            self.lead -= weight;
        } else {
            prefix.clone_into(&mut self.candidate);
            self.lead = weight - self.lead;
            self.candidate_weight = weight;
        }
    }

    /// Returns the prefix that is certain to have the majority, or an empty one.
    fn into_main_prefix(self) -> Bytes {
        if self.candidate_weight > self.weight / 2 {
            self.candidate.into()
        } else {
            Bytes::new()
        }
    }
}

/// Separates the host from the user in the name of a client's row. No host contains it.
const USER_SEPARATOR: u8 = b' ';

/// Statistics collected since a subscriber's previous sample.
#[derive(Debug, Default)]
pub struct Lists {
    all: Asked,
    /// A client has at most one activity per RPC.
    clients: List<Vec<Activity>>,
    users: List,
    methods: List,
    prefixes: List,
    keys: List,
    /// Reused for the name of a client's row, which saves an allocation per request.
    client_name: Vec<u8>,
}

impl Lists {
    fn add(&mut self, request: &Request<'_>, order: Order) {
        let (asked, prefix) = (&request.asked, truncated(prefix(request.key)));
        self.all += asked;
        // Operations on a stream have no duration.
        self.add_client(request, prefix, order.of(asked).max(1));
        self.methods.add(request.method.as_bytes(), asked);
        if !request.user.is_empty() {
            self.users.add(request.user, asked);
        }
        if !request.key.is_empty() {
            self.prefixes.add(prefix, asked);
            self.keys.add(request.key, asked);
        }
    }

    fn add_client(&mut self, request: &Request<'_>, prefix: &[u8], weight: u64) {
        let (name, method) = (&mut self.client_name, request.method);
        name.clear();
        name.extend_from_slice(request.client.as_bytes());
        name.push(USER_SEPARATOR);
        name.extend_from_slice(truncated(request.user));
        self.clients.add_with(name, &request.asked, |activities| {
            let known = activities.iter().position(|activity| activity.method == method);
            let at = known.unwrap_or_else(|| {
                activities.push(Activity {
                    method,
                    ..Activity::default()
                });
                activities.len() - 1
            });
            activities[at].add(prefix, weight);
        });
    }

    /// Returns a response that has only the totals, and the top `rows` rows of each list.
    fn into_response(self, rows: usize, order: Order) -> TopResponse {
        let first = |list: List| -> Vec<Asked> { list.largest(rows, order).map(|(row, ())| row).collect() };
        TopResponse {
            all: Some(self.all),
            clients: self.clients.largest(rows, order).map(client_row).collect(),
            users: first(self.users),
            methods: first(self.methods),
            prefixes: first(self.prefixes),
            keys: first(self.keys),
            ..TopResponse::default()
        }
    }
}

/// Splits a client's name into host and user, and adds its main activity.
fn client_row((mut row, activities): (Asked, Vec<Activity>)) -> Asked {
    if let Some(at) = row.name.iter().position(|byte| *byte == USER_SEPARATOR) {
        row.user = row.name.slice(at + 1..);
        row.name.truncate(at);
    }
    if let Some(main) = activities.into_iter().max_by_key(|activity| activity.weight) {
        main.method.clone_into(&mut row.method);
        row.prefix = main.into_main_prefix();
    }
    row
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
        watches: watchers.watches() as u64,
        behind: behind.collect(),
        ..lists.into_response(rows, order)
    }
}

/// Returns a connection's display name, which is its IP address. Loopback clients all share one address, so their names
/// include the port.
pub fn client_label(client: Option<SocketAddr>) -> String {
    match client {
        Some(address) if address.ip().to_canonical().is_loopback() => address.to_string(),
        _ => host_label(client),
    }
}

/// Returns the name under which all connections of a host are counted.
pub fn host_label(client: Option<SocketAddr>) -> String {
    client.map_or_else(
        || "socket".to_owned(),
        |address| address.ip().to_canonical().to_string(),
    )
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
                lists.add(request, filter.order());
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

    fn names<Detail: Default>(list: List<Detail>) -> Vec<String> {
        let rows = list.largest(usize::MAX, Order::Operations);
        rows.map(|(row, _)| String::from_utf8_lossy(&row.name).trim_end().to_owned())
            .collect()
    }

    /// Counts requests of one host, each given as user, method, key and bytes, and describes the clients' rows.
    fn clients(order: Order, requests: &[(&str, &'static str, &str, u64)]) -> Vec<String> {
        let mut lists = Lists::default();
        for &(user, method, key, sent_bytes) in requests {
            let mut request = request("::1", key.as_bytes());
            request.user = user.as_bytes();
            request.method = method;
            request.asked.sent_bytes = sent_bytes;
            lists.add(&request, order);
        }
        let describe = |row: &Asked| {
            let [host, user, prefix] = [&row.name, &row.user, &row.prefix].map(|name| name.escape_ascii());
            format!("{host}|{user}|{}|{}|{prefix}", row.operations, row.method)
        };
        lists.into_response(10, order).clients.iter().map(describe).collect()
    }

    #[test]
    fn client_is_a_host_and_a_user_with_its_main_method_and_prefix() {
        let requests = [
            ("a b", "Put", "other/1", 1),
            ("a b", "Put", "jobs/1", 1),
            ("a b", "Range", "large/1", 100),
            ("a b", "Put", "jobs/2", 1),
            ("a b", "Put", "jobs/3", 1),
            ("a b", "Put", "jobs/4", 1),
            ("", "Put", "x", 1),
            ("", "Put", "y", 1),
            ("", "Put", "z", 1),
        ];
        let without_majority = "::1||3|Put|";
        assert_eq!(
            clients(Order::Operations, &requests),
            ["::1|a b|6|Put|jobs/", without_majority]
        );
        assert_eq!(
            clients(Order::Bytes, &requests),
            ["::1|a b|6|Range|large/", without_majority]
        );
    }

    #[test]
    fn usage_statistics_keep_the_busiest_entry_when_the_row_limit_is_reached() {
        let mut list = List::<()>::default();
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
