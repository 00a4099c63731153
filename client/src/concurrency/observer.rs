//! Follows the leader of an election without being a candidate.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::{Stream, stream};
use proto::{
    etcdserverpb::{RangeResponse, watch_create_request::FilterType},
    mvccpb::{KeyValue, event::EventType},
};

use super::queue::revision;
use crate::{Client, Error, IntoBytes, Watcher};

impl Client {
    /// Observes the current and future leaders of the election `name`.
    pub fn leaders(&self, name: impl IntoBytes) -> Leaders {
        Leaders {
            client: self.clone(),
            name: name.into_shared(),
            watcher: None,
            is_vacant: false,
            pending: VecDeque::new(),
        }
    }
}

/// An observer of an election, created by [`Election::observe`](crate::Election::observe) or [`Client::leaders`].
#[derive(Debug)]
pub struct Leaders {
    client: Client,
    name: Bytes,
    /// A watch on the current leader's key, or on new candidates while there is no leader.
    watcher: Option<Watcher>,
    is_vacant: bool,
    /// Updates that have not been returned yet. One without a key is a vacancy.
    pending: VecDeque<RangeResponse>,
}

impl Leaders {
    /// Waits for the next update and returns the leader's key and value, or `None` if there is no leader. The first
    /// call returns the current state. This is cancel safe.
    pub async fn changed(&mut self) -> Result<Option<KeyValue>, Error> {
        Ok(self.changed_response().await?.kvs.pop())
    }

    /// Returns the results of [`Leaders::changed`] as a [`Stream`], which ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Option<KeyValue>, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut leaders| async move {
            Ok(Some((leaders.changed().await?, leaders)))
        }))
    }

    /// Like [`Leaders::changed`], but returns the whole response with its header. It has the leader's key, or no key if
    /// there is no leader.
    pub async fn changed_response(&mut self) -> Result<RangeResponse, Error> {
        loop {
            if let Some(pending) = self.pending.pop_front() {
                return Ok(pending);
            }
            let Some(watcher) = &mut self.watcher else {
                self.find().await?;
                continue;
            };
            match watcher.next().await {
                Some(Ok(batch)) => {
                    for event in batch.events {
                        if self.is_vacant || event.r#type() == EventType::Delete {
                            self.watcher = None;
                            break;
                        }
                        self.pending.push_back(RangeResponse {
                            header: Some(batch.header),
                            count: 1,
                            kvs: event.kv.into_iter().collect(),
                            more: false,
                        });
                    }
                }
                // The events were compacted: start again from the current leader.
                Some(Err(Error::Compacted { .. })) | None => self.watcher = None,
                Some(Err(error)) => return Err(error),
            }
        }
    }

    /// Reads the current leader, and watches for the next change.
    async fn find(&mut self) -> Result<(), Error> {
        let first = self.client.first_in_queue(&self.name).await?;
        let watch = if let Some(leader) = first.kvs.first() {
            self.client.watch(&leader.key)
        } else {
            let candidates = self.client.watch([&self.name[..], b"/"].concat()).prefix();
            candidates.filter(FilterType::Nodelete)
        };
        self.watcher = Some(watch.start_revision(revision(first.header.as_ref()) + 1).await?);
        let was_vacant = std::mem::replace(&mut self.is_vacant, first.kvs.is_empty());
        if !(was_vacant && self.is_vacant) {
            self.pending.push_back(first);
        }
        Ok(())
    }
}
