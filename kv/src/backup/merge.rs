//! Reads the keys of a backup and of a cluster side by side, in order.

use std::{collections::VecDeque, ops::ControlFlow, sync::Arc};

use bytes::Bytes;

use crate::{
    engine::{Engine, Family, Rows, Snapshot},
    format::record::{RecordRef, StoredRecord},
    read::view::View,
};

/// A key with its records in both states. Their out-of-line values are not loaded.
pub(super) struct Pair {
    pub key: Bytes,
    /// The record in the backup.
    pub saved: Option<StoredRecord>,
    /// The record in the cluster.
    pub present: Option<StoredRecord>,
}

impl Pair {
    pub fn read<E: Engine>(key: Bytes, backup: &View<E>, cluster: &View<E>) -> Self {
        let read = |view: &View<E>| view.snapshot.get(Family::Cur, &key).as_ref().map(StoredRecord::decode);
        Self {
            saved: read(backup),
            present: read(cluster),
            key,
        }
    }
}

/// An iterator over the keys that either state has. It reads the disk.
pub(super) struct Merge<E: Engine> {
    backup: Scan<E>,
    cluster: Option<Scan<E>>,
}

impl<E: Engine> Merge<E> {
    pub fn new(backup: &Arc<View<E>>, cluster: Option<&Arc<View<E>>>) -> Self {
        Self {
            backup: Scan::new(backup),
            cluster: cluster.map(Scan::new),
        }
    }
}

impl<E: Engine> Iterator for Merge<E> {
    type Item = Pair;

    fn next(&mut self) -> Option<Pair> {
        let firsts = [self.backup.first_key(), self.cluster.as_mut().and_then(Scan::first_key)];
        let key = firsts.into_iter().flatten().min()?.clone();
        Some(Pair {
            saved: self.backup.take(&key),
            present: self.cluster.as_mut().and_then(|scan| scan.take(&key)),
            key,
        })
    }
}

/// The records of one state, a page at a time.
struct Scan<E: Engine> {
    view: Arc<View<E>>,
    page: VecDeque<(Bytes, StoredRecord)>,
    /// The first key after the page, or `None` at the end.
    next_key: Option<Bytes>,
}

impl<E: Engine> Scan<E> {
    fn new(view: &Arc<View<E>>) -> Self {
        Self {
            view: Arc::clone(view),
            page: VecDeque::new(),
            next_key: Some(Bytes::new()),
        }
    }

    fn first_key(&mut self) -> Option<&Bytes> {
        if let Some(from) = self.next_key.take_if(|_| self.page.is_empty()) {
            let mut left = self.view.shared.options.page;
            self.view.snapshot.visit_once(Family::Cur, &from, |key, row| {
                let key = Bytes::copy_from_slice(key);
                if !left.take(key.len() + row.len()) {
                    self.next_key = Some(key);
                    return ControlFlow::Break(());
                }
                self.page
                    .push_back((key, RecordRef::read(row).map(Bytes::copy_from_slice)));
                ControlFlow::Continue(())
            });
        }
        self.page.front().map(|(key, _)| key)
    }

    fn take(&mut self, key: &Bytes) -> Option<StoredRecord> {
        let (_, record) = self.page.pop_front_if(|(first, _)| first == key)?;
        Some(record)
    }
}
