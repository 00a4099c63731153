//! Aggregation of request statistics ([`Asked`]) across members.

use std::{cmp::Reverse, collections::BTreeMap, net::SocketAddr, ops::AddAssign};

use bytes::Bytes;

use crate::usage::{Asked, Order, TopResponse};

impl AddAssign<&Self> for Asked {
    /// Adds the counters of `other` to this row. The other fields do not change.
    fn add_assign(&mut self, other: &Self) {
        self.operations += other.operations;
        self.failures += other.failures;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.micros += other.micros;
    }
}

impl Order {
    /// Returns the counter of `asked` that this order sorts by.
    pub fn of(self, asked: &Asked) -> u64 {
        match self {
            Self::Operations => asked.operations,
            Self::Bytes => asked.received_bytes + asked.sent_bytes,
            Self::Time => asked.micros,
        }
    }
}

impl TopResponse {
    /// Merges several members' responses for the same interval, keeping the top `rows` entries of each list.
    pub fn sum(responses: impl Iterator<Item = Self>, order: Order, rows: usize) -> Self {
        let (mut sum, mut all) = (Self::default(), Asked::default());
        for mut response in responses {
            sum.micros = sum.micros.max(response.micros);
            all += &response.all.take().unwrap_or_default();
            for (list, more) in sum.lists().into_iter().zip(response.lists()) {
                list.append(more);
            }
            sum.watches += response.watches;
            // Take the maximum instead of the sum, because every member reports the same replicated leases.
            sum.leases = sum.leases.max(response.leases);
            sum.behind.append(&mut response.behind);
            sum.missing.append(&mut response.missing);
        }
        sum.clients.iter_mut().for_each(drop_port);
        for list in sum.lists() {
            *list = by_name(std::mem::take(list), order);
            list.truncate(rows);
        }
        sum.behind.sort_by_key(|behind| -behind.revisions);
        sum.behind.truncate(rows);
        sum.all = Some(all);
        sum
    }

    fn lists(&mut self) -> [&mut Vec<Asked>; 5] {
        [
            &mut self.clients,
            &mut self.users,
            &mut self.methods,
            &mut self.prefixes,
            &mut self.keys,
        ]
    }
}

/// Removes the port that a member of release 0.7 adds to the name of a loopback client.
fn drop_port(client: &mut Asked) {
    let name = str::from_utf8(&client.name).unwrap_or_default();
    if let Ok(address) = name.parse::<SocketAddr>() {
        client.name = address.ip().to_canonical().to_string().into();
    }
}

/// Merges rows with the same name and user, and sorts them in descending `order`.
fn by_name(mut rows: Vec<Asked>, order: Order) -> Vec<Asked> {
    // A merged row keeps the method and the prefix of its largest part that has them.
    rows.sort_by_key(|row| (row.method.is_empty(), Reverse(order.of(row))));
    let mut by_name = BTreeMap::<(Bytes, Bytes), Asked>::new();
    for row in rows {
        let entry = by_name.entry((row.name.clone(), row.user.clone()));
        entry.and_modify(|sum| *sum += &row).or_insert(row);
    }
    let mut rows: Vec<_> = by_name.into_values().collect();
    rows.sort_by_key(|row| Reverse(order.of(row)));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_merged_by_host_and_user_across_releases() {
        let client = |name: &'static str, user: &'static str, method: &str, operations| Asked {
            name: name.into(),
            user: user.into(),
            method: method.to_owned(),
            operations,
            ..Asked::default()
        };
        let members = [
            vec![
                client("127.0.0.1", "", "Range", 1),
                client("127.0.0.1", "ann", "Txn", 4),
            ],
            vec![client("127.0.0.1", "", "Put", 2), client("::1", "", "Put", 1)],
            // Release 0.7.
            vec![
                client("127.0.0.1:4001", "", "", 3),
                client("[::ffff:127.0.0.1]:4002", "", "", 3),
            ],
        ];
        let responses = members.into_iter().map(|clients| TopResponse {
            clients,
            ..TopResponse::default()
        });
        assert_eq!(
            TopResponse::sum(responses, Order::Operations, 10).clients,
            [
                client("127.0.0.1", "", "Put", 9),
                client("127.0.0.1", "ann", "Txn", 4),
                client("::1", "", "Put", 1),
            ]
        );
    }
}
