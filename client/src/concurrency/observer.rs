//! Follows the leader of an election without being a candidate.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::{Stream, stream};
use proto::{
    etcdserverpb::{RangeResponse, watch_create_request::FilterType},
    mvccpb::event::EventType,
};

use super::queue::revision;
use crate::{Client, Error, IntoBytes, Watcher};

impl Client {
    /// Observes the current and future leaders of the election `name`.
    pub fn leaders<K>(&self, name: impl IntoBytes<K>) -> Leaders {
        Leaders {
            client: self.clone(),
            name: name.into_shared(),
            leader: None,
            pending: VecDeque::new(),
        }
    }
}

/// An observer of an election, created by [`Election::observe`](crate::Election::observe) or [`Client::leaders`].
#[derive(Debug)]
pub struct Leaders {
    client: Client,
    name: Bytes,
    /// A watch on the current leader's key.
    leader: Option<Watcher>,
    pending: VecDeque<RangeResponse>,
}

impl Leaders {
    /// Waits for the next update and returns the leader's key and value. The first call returns the current leader.
    /// Later calls return each newly proclaimed value and each new leader.
    pub async fn next(&mut self) -> Result<RangeResponse, Error> {
        loop {
            if let Some(pending) = self.pending.pop_front() {
                return Ok(pending);
            }
            match &mut self.leader {
                None => self.find().await?,
                Some(leader) => match leader.next().await {
                    Some(Ok(batch)) => {
                        for event in batch.events {
                            if event.r#type() == EventType::Delete {
                                self.leader = None;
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
                    Some(Err(Error::Compacted { .. })) | None => self.leader = None,
                    Some(Err(error)) => return Err(error),
                },
            }
        }
    }

    /// Returns the updates as a [`Stream`], which ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<RangeResponse, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, |mut leaders| async move {
            Ok(Some((leaders.next().await?, leaders)))
        }))
    }

    async fn find(&mut self) -> Result<(), Error> {
        let first = self.client.first_in_queue(&self.name).await?;
        let next = revision(first.header.as_ref()) + 1;
        if let Some(leader) = first.kvs.first() {
            self.leader = Some(self.client.watch(leader.key.clone()).start_revision(next).await?);
            self.pending.push_back(first);
            return Ok(());
        }
        let prefix = [&self.name[..], b"/"].concat();
        let candidates = self
            .client
            .watch(prefix)
            .prefix()
            .start_revision(next)
            .filter(FilterType::Nodelete);
        match candidates.await?.next().await {
            Some(Err(Error::Compacted { .. }) | Ok(_)) | None => Ok(()),
            Some(Err(error)) => Err(error),
        }
    }
}
