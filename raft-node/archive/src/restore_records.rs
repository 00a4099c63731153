//! The records of the restores into a running cluster. Each explains a gap in its timeline.

use proto::node::RestoreRecord;

use crate::{Error, Timeline, change_object, names};

impl Timeline {
    /// Returns the cluster's restores, oldest first. A damaged record is left out, because no state depends on it.
    pub async fn restores(&self) -> Result<Vec<RestoreRecord>, Error> {
        let mut records = Vec::new();
        for object in self.archive.list(&names::restores(self.id), None).await? {
            let stored = self.archive.read(&object.location).await?;
            records.extend(change_object::decode(stored).map(|(record, _)| record));
        }
        Ok(records)
    }

    /// Adds a record to [`Self::restores`], unless it is there.
    pub(crate) async fn add_restore(&self, record: &RestoreRecord) -> Result<(), Error> {
        let (stored, _) = change_object::encode(record);
        let path = names::restore(self.id, record.revision);
        self.archive.create(&path, stored).await.map(drop)
    }
}
