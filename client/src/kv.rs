//! Builders for put, get and delete requests, plus compaction and pagination. See `txn` for transactions.

use bytes::Bytes;
use futures_util::{Stream, stream};
use proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, ResponseHeader,
    kv_client::KvClient,
    range_request::{SortOrder, SortTarget},
};
use tonic::Code;

use crate::{
    Client, Error, IntoBytes,
    keys::{first_key, prefix_pair},
    transport::{
        attempt::{download, request_under},
        operation, retry,
        route::{Endpoint, Read},
        wire::Wire,
    },
};

impl Client {
    /// Builds a request that sets `key` to `value`. Await it to send it.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Put<'_> {
        let request = PutRequest {
            key: key.into_shared(),
            value: value.into_shared(),
            ..Default::default()
        };
        Put { client: self, request }
    }

    /// Builds a request that reads `key`, or a range starting at `key`. Await it to send it.
    ///
    /// Reads are linearizable by default. A missing key is not an error: the response's `kvs` is empty.
    pub fn get(&self, key: impl IntoBytes) -> Get<'_> {
        Get {
            client: self,
            request: RangeRequest {
                key: key.into_shared(),
                ..Default::default()
            },
        }
    }

    /// Builds a request that deletes `key`, or a range starting at `key`. Await it to send it.
    pub fn delete(&self, key: impl IntoBytes) -> Delete<'_> {
        Delete {
            client: self,
            request: DeleteRangeRequest {
                key: key.into_shared(),
                ..Default::default()
            },
        }
    }

    /// Discards the history before `revision`. Compacting the same revision twice is an error.
    pub async fn compact(&self, revision: i64) -> Result<CompactionResponse, Error> {
        self.compact_with(CompactionRequest {
            revision,
            physical: false,
        })
        .await
    }

    /// Like [`Client::compact`], but takes the full request.
    ///
    /// With `physical` set, etcd responds only after removing the old versions from its database file. Dipper does not
    /// wait, and reclaims the space in the background.
    pub async fn compact_with(&self, request: CompactionRequest) -> Result<CompactionResponse, Error> {
        self.write(|endpoint, attempt| async move { kv(&endpoint).compact(request_under(request, attempt)).await })
            .await
    }

    pub(crate) fn record_header(&self, header: Option<&ResponseHeader>) {
        if let Some(header) = header {
            self.transport.route.record_term(header.cluster_id, header.raft_term);
        }
    }
}

fn read_kind(request: &RangeRequest) -> Read {
    if request.serializable {
        Read::Serializable
    } else {
        Read::Linearizable
    }
}

pub(crate) fn kv(endpoint: &Endpoint) -> KvClient<Wire> {
    // Disable the client-side size limit. The server already limits responses, so a second limit could only reject
    // valid ones.
    KvClient::new(endpoint.wire.clone()).max_decoding_message_size(usize::MAX)
}

/// A put request, created by [`Client::put`]. Await it or call [`Put::send`] to send it.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or send()"]
pub struct Put<'a> {
    pub(crate) client: &'a Client,
    pub(crate) request: PutRequest,
}

impl Put<'_> {
    /// Attaches the key to a lease. The key is deleted when the lease expires or is revoked.
    pub fn lease(mut self, id: i64) -> Self {
        self.request.lease = id;
        self
    }

    /// Includes the previous key-value pair in the response.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Keeps the value of an existing key and updates only its lease. The request's value must be empty.
    pub fn ignore_value(mut self) -> Self {
        self.request.ignore_value = true;
        self
    }

    /// Keeps the lease of an existing key.
    pub fn ignore_lease(mut self) -> Self {
        self.request.ignore_lease = true;
        self
    }

    /// Returns the protobuf request without sending it, for example to use it in a [`Txn`](crate::Txn).
    pub fn into_request(self) -> PutRequest {
        self.request
    }

    /// Sends the request. Fails with [`Error::UnknownOutcome`] if the put may have been applied.
    pub async fn send(self) -> Result<PutResponse, Error> {
        let Self { client, mut request } = self;
        client.add_prefix(&mut request)?;
        let response = client
            .write(|endpoint, attempt| {
                let request = request.clone();
                async move { operation::send(&client.transport, &endpoint, request, attempt).await }
            })
            .await?;
        client.record_header(response.header.as_ref());
        Ok(client.strip_prefix(response))
    }
}

/// A range request, created by [`Client::get`]. Await it, or call [`Get::send`] or [`Get::pages`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or send()"]
pub struct Get<'a> {
    client: &'a Client,
    request: RangeRequest,
}

impl<'a> Get<'a> {
    /// Selects all keys that start with the given key.
    pub fn prefix(mut self) -> Self {
        (self.request.key, self.request.range_end) = prefix_pair(self.request.key);
        self
    }

    /// Selects all keys greater than or equal to the given key.
    pub fn from_key(mut self) -> Self {
        self.request.key = first_key(self.request.key);
        self.request.range_end = Bytes::from_static(&[0]);
        self
    }

    /// Selects all keys from the given key up to, but not including, `end`.
    pub fn range_end(mut self, end: impl IntoBytes) -> Self {
        self.request.range_end = end.into_shared();
        self
    }

    /// Limits the number of keys returned. The default, 0, means no limit.
    pub fn limit(mut self, keys: i64) -> Self {
        self.request.limit = keys;
        self
    }

    /// Reads at a past revision. The default, 0, means the latest.
    pub fn revision(mut self, revision: i64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Sets the sort order. The default is ascending by key.
    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        self.request.sort_target = target.into();
        self.request.sort_order = order.into();
        self
    }

    /// Reads one member's local state without consulting the leader. This is faster, but may return stale data.
    pub fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    /// Omits values from the response.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns only the number of matching keys.
    pub fn count_only(mut self) -> Self {
        self.request.count_only = true;
        self
    }

    /// Selects only keys last modified at a revision in `min..=max`. Pass 0 to leave either side unbounded.
    pub fn mod_revisions(mut self, min: i64, max: i64) -> Self {
        (self.request.min_mod_revision, self.request.max_mod_revision) = (min, max);
        self
    }

    /// Selects only keys created at a revision in `min..=max`. Pass 0 to leave either side unbounded.
    pub fn create_revisions(mut self, min: i64, max: i64) -> Self {
        (self.request.min_create_revision, self.request.max_create_revision) = (min, max);
        self
    }

    /// Returns the protobuf request without sending it, for example to use it in a [`Txn`](crate::Txn).
    pub fn into_request(self) -> RangeRequest {
        self.request
    }

    /// Sends the request and returns the whole result in one response.
    pub async fn send(self) -> Result<RangeResponse, Error> {
        let Self { client, mut request } = self;
        client.add_prefix(&mut request)?;
        retry::read(&client.transport, read_kind(&request), |endpoint, attempt| {
            let request = request.clone();
            async move { operation::send(&client.transport, &endpoint, request, attempt).await }
        })
        .await
        .map(|response| client.strip_prefix(response))
    }

    /// Fetches the result in chunks with the `RangeStream` RPC and merges them into one response.
    ///
    /// Streaming saves the server from buffering the whole result. Requires Dipper, or etcd 3.7 or later.
    pub async fn send_streamed(self) -> Result<RangeResponse, Error> {
        self.send_streamed_up_to(usize::MAX).await
    }

    /// Like [`Get::send_streamed`], but stops at the first chunk that brings the keys and values to `bytes`.
    ///
    /// A response that was cut short has `more` set, and has neither a header nor a count.
    pub async fn send_streamed_up_to(self, bytes: usize) -> Result<RangeResponse, Error> {
        let Self { client, mut request } = self;
        client.add_prefix(&mut request)?;
        retry::read(&client.transport, read_kind(&request), |endpoint, attempt| {
            let request = request.clone();
            async move {
                let mut stream = kv(&endpoint).range_stream(request_under(request, attempt)).await?;
                let mut merged = RangeResponse::default();
                let mut next = stream.get_mut().message().await?;
                let mut received = 0;
                while let Some(chunk) = next {
                    let chunk = chunk.range_response.unwrap_or_default();
                    received += chunk.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
                    merged.kvs.extend(chunk.kvs);
                    merged.header = chunk.header.or(merged.header);
                    merged.more |= chunk.more;
                    merged.count = merged.count.max(chunk.count);
                    // Only the last chunk has a header.
                    if received >= bytes && merged.header.is_none() {
                        merged.more = true;
                        break;
                    }
                    next = download(stream.get_mut().message()).await?;
                }
                Ok(stream.map(|_| merged))
            }
        })
        .await
        .map(|response| client.strip_prefix(response))
    }

    /// Paginates the range, with at most `keys` keys per page.
    ///
    /// Pages are in key order, ascending or descending, and are all read at the same revision. This overrides
    /// [`Get::limit`]. Each page continues from the previous page's last key, so [`Pages::next`] fails with
    /// `InvalidArgument` if [`Get::sort`] has any other target than the key.
    ///
    /// ```no_run
    /// # async fn list(client: dipper_client::Client) -> Result<(), dipper_client::Error> {
    /// let mut pages = client.get("ship/").prefix().pages(500);
    /// while let Some(page) = pages.next().await {
    ///     println!("{} keys", page?.kvs.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn pages(mut self, keys: i64) -> Pages<'a> {
        self.request.limit = keys;
        Pages { get: Some(self) }
    }
}

/// A paginated range read, created by [`Get::pages`]. All pages are read at the revision of the first page.
#[derive(Debug)]
pub struct Pages<'a> {
    get: Option<Get<'a>>,
}

impl Pages<'_> {
    /// Returns the pages as a [`Stream`], which ends after the last page or the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<RangeResponse, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut pages| async move {
            let page = pages.next().await.transpose()?;
            Ok(page.map(|page| (page, pages)))
        }))
    }

    /// Returns the next page, or `None` after the last page. After a failed request, the next call retries the same
    /// page. An unsupported sort target is reported once, and ends the iteration.
    pub async fn next(&mut self) -> Option<Result<RangeResponse, Error>> {
        if let Some(get) = self.get.take_if(|get| get.request.sort_target() != SortTarget::Key) {
            let target = get.request.sort_target().as_str_name();
            let text = format!("cannot paginate a range that is sorted by {target}: sort by key, or use `limit`");
            return Some(Err(Error::from_text(Code::InvalidArgument, &text)));
        }
        let get = self.get.as_mut()?;
        let mut page = get.clone().send().await;
        // Reads may have moved to a member that lacks the first page's revision. A linearizable read waits for it.
        if get.request.serializable
            && page
                .as_ref()
                .is_err_and(|error| error.row() == Some(&proto::Error::FutureRev))
        {
            let mut linearizable = get.clone();
            linearizable.request.serializable = false;
            page = linearizable.send().await;
        }
        let page = match page {
            Ok(page) => page,
            Err(error) => return Some(Err(error)),
        };
        match page.kvs.last() {
            Some(last) if page.more => {
                if get.request.sort_order() == SortOrder::Descend {
                    get.request.range_end = last.key.clone();
                } else {
                    get.request.key = [last.key.as_ref(), &[0]].concat().into();
                }
                if get.request.revision == 0 {
                    get.request.revision = page.header.as_ref().map_or(0, |header| header.revision);
                }
            }
            _ => self.get = None,
        }
        Some(Ok(page))
    }
}

/// A delete request, created by [`Client::delete`]. Await it or call [`Delete::send`] to send it.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before .await or send()"]
pub struct Delete<'a> {
    client: &'a Client,
    request: DeleteRangeRequest,
}

impl Delete<'_> {
    /// Selects all keys that start with the given key.
    pub fn prefix(mut self) -> Self {
        (self.request.key, self.request.range_end) = prefix_pair(self.request.key);
        self
    }

    /// Selects all keys greater than or equal to the given key.
    pub fn from_key(mut self) -> Self {
        self.request.key = first_key(self.request.key);
        self.request.range_end = Bytes::from_static(&[0]);
        self
    }

    /// Selects all keys from the given key up to, but not including, `end`.
    pub fn range_end(mut self, end: impl IntoBytes) -> Self {
        self.request.range_end = end.into_shared();
        self
    }

    /// Includes the deleted key-value pairs in the response.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Returns the protobuf request without sending it, for example to use it in a [`Txn`](crate::Txn).
    pub fn into_request(self) -> DeleteRangeRequest {
        self.request
    }

    /// Sends the request. Fails with [`Error::UnknownOutcome`] if the delete may have been applied.
    pub async fn send(self) -> Result<DeleteRangeResponse, Error> {
        let Self { client, mut request } = self;
        client.add_prefix(&mut request)?;
        let response = client
            .write(|endpoint, attempt| {
                let request = request.clone();
                async move { operation::send(&client.transport, &endpoint, request, attempt).await }
            })
            .await?;
        client.record_header(response.header.as_ref());
        Ok(client.strip_prefix(response))
    }
}
