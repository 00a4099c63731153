//! Encodes responses in etcdctl's `fields` format: one `"Name" : value` line per field.

use std::fmt::{Display, LowerHex, Write};

use dipper_client::{
    etcdserverpb::{
        DeleteRangeResponse, Member, PutResponse, RangeResponse, ResponseHeader, StatusResponse, TxnResponse,
        response_op::Response,
    },
    mvccpb::{Event, KeyValue, event::EventType},
};

use super::go_format::quoted;

/// A builder for output in the `fields` format.
#[derive(Debug)]
pub struct Fields {
    text: String,
    /// Whether cluster, member and lease IDs are hexadecimal (`--hex`).
    hex: bool,
}

impl Fields {
    pub(super) fn new(hex: bool) -> Self {
        let text = String::new();
        Self { text, hex }
    }

    pub(super) fn end(self) -> String {
        self.text
    }

    /// Adds a field without quoting its value.
    pub fn raw(self, name: &str, value: impl Display) -> Self {
        self.field(name, [value])
    }

    /// Adds a line with a space before each value. As in etcdctl, a line without values ends at the colon.
    fn field(mut self, name: &str, values: impl IntoIterator<Item = impl Display>) -> Self {
        write!(self.text, "\"{name}\" :")
            .and_then(|()| values.into_iter().try_for_each(|value| write!(self.text, " {value}")))
            .expect("writing to a String cannot fail");
        self.text.push('\n');
        self
    }

    pub fn quoted(self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.raw(name, quoted(value.as_ref()))
    }

    /// Adds a field that lists quoted `values` on one line.
    pub fn list(self, name: &str, values: &[String]) -> Self {
        self.field(name, values.iter().map(|value| quoted(value.as_bytes())))
    }

    /// Adds a cluster or member ID.
    pub fn id(self, name: &str, id: u64) -> Self {
        self.padded_id(name, id, 0)
    }

    pub fn lease(self, name: &str, id: i64) -> Self {
        self.padded_id(name, id, 16)
    }

    fn padded_id(self, name: &str, id: impl Display + LowerHex, digits: usize) -> Self {
        if self.hex {
            self.raw(name, format!("{id:0digits$x}"))
        } else {
            self.raw(name, id)
        }
    }

    /// Adds the fields of each item.
    pub fn each<T>(self, items: impl IntoIterator<Item = T>, add: impl FnMut(Self, T) -> Self) -> Self {
        items.into_iter().fold(self, add)
    }

    /// Adds the empty line that ends a member, an endpoint or an alarm.
    pub fn end_record(mut self) -> Self {
        self.text.push('\n');
        self
    }

    /// Adds a response header. Responses of the membership API have no revision.
    pub fn header(self, header: Option<&ResponseHeader>) -> Self {
        let header = header.copied().unwrap_or_default();
        let revision = (header.revision != 0).then_some(header.revision);
        self.id("ClusterID", header.cluster_id)
            .id("MemberID", header.member_id)
            .each(revision, |fields, revision| fields.raw("Revision", revision))
            .raw("RaftTerm", header.raft_term)
    }

    fn kvs(self, prefix: &str, kvs: &[KeyValue]) -> Self {
        self.each(kvs, |fields, kv| {
            fields
                .quoted(&format!("{prefix}Key"), &kv.key)
                .raw(&format!("{prefix}CreateRevision"), kv.create_revision)
                .raw(&format!("{prefix}ModRevision"), kv.mod_revision)
                .raw(&format!("{prefix}Version"), kv.version)
                .quoted(&format!("{prefix}Value"), &kv.value)
                .lease(&format!("{prefix}Lease"), kv.lease)
        })
    }

    pub fn range(self, response: &RangeResponse) -> Self {
        self.header(response.header.as_ref())
            .kvs("", &response.kvs)
            .raw("More", response.more)
            .raw("Count", response.count)
    }

    pub fn put(self, response: &PutResponse) -> Self {
        self.header(response.header.as_ref())
            .kvs("Prev", response.prev_kv.as_slice())
    }

    pub fn delete(self, response: &DeleteRangeResponse) -> Self {
        self.header(response.header.as_ref())
            .raw("Deleted", response.deleted)
            .kvs("Prev", &response.prev_kvs)
    }

    pub fn txn(self, response: &TxnResponse) -> Self {
        self.header(response.header.as_ref())
            .raw("Succeeded", response.succeeded)
            .each(&response.responses, |fields, op| match &op.response {
                Some(Response::ResponseRange(range)) => fields.range(range),
                Some(Response::ResponsePut(put)) => fields.put(put),
                Some(Response::ResponseDeleteRange(delete)) => fields.delete(delete),
                Some(Response::ResponseTxn(nested)) => fields.txn(nested),
                None => fields,
            })
    }

    pub fn event(self, event: &Event) -> Self {
        self.raw("Type", type_name(event))
            .kvs("Prev", event.prev_kv.as_slice())
            .kvs("", event.kv.as_slice())
    }

    pub fn member(self, member: &Member) -> Self {
        self.id("ID", member.id)
            .quoted("Name", &member.name)
            .each(&member.peer_ur_ls, |fields, url| fields.quoted("PeerURL", url))
            .each(&member.client_ur_ls, |fields, url| fields.quoted("ClientURL", url))
            .raw("IsLearner", member.is_learner)
            .end_record()
    }

    pub fn status(self, endpoint: &str, status: &StatusResponse) -> Self {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(status.header.as_ref())
            .quoted("Version", &status.version)
            .quoted("StorageVersion", &status.storage_version)
            .raw("DBSize", status.db_size)
            .raw("DBSizeInUse", status.db_size_in_use)
            .raw("DBSizeQuota", status.db_size_quota)
            // etcdctl prints this ID in decimal even with `--hex`.
            .raw("Leader", status.leader)
            .raw("IsLearner", status.is_learner)
            .raw("RaftIndex", status.raft_index)
            .raw("RaftTerm", status.raft_term)
            .raw("RaftAppliedIndex", status.raft_applied_index)
            .raw("Errors", format!("[{}]", status.errors.join(" ")))
            .quoted("Endpoint", endpoint)
            .quoted("DowngradeTargetVersion", &downgrade.target_version)
            .raw("DowngradeEnabled", downgrade.enabled)
            .end_record()
    }
}

/// Returns `PUT` or `DELETE`.
pub fn type_name(event: &Event) -> &'static str {
    match event.r#type() {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}
