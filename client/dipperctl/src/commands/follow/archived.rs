//! The archive of `follow --from`.

use std::path::absolute;

use archive::{Timeline, Until};
use transfer::{archived::Source, frontend::Backup};

use crate::{
    failure::Failure,
    output::timestamp,
    support::{archive::Location, past::with_archive},
};

pub struct Archived<'a> {
    location: &'a Location,
    /// `follow --end` reads the archive again, perhaps in another directory.
    recorded: String,
}

impl<'a> Archived<'a> {
    pub fn new(location: &'a Location, from: &str) -> Result<Self, Failure> {
        let recorded = if from.contains(":/") {
            from.to_owned()
        } else {
            absolute(from)?.to_string_lossy().into_owned()
        };
        Ok(Self { location, recorded })
    }
}

impl Source for Archived<'_> {
    fn location(&self) -> String {
        self.recorded.clone()
    }

    async fn timeline(&self) -> Result<Timeline, transfer::Failure> {
        Ok(self.location.timeline().await?)
    }

    async fn revision(&self) -> Result<i64, transfer::Failure> {
        let newest = with_archive(self.location, None, |reader| {
            reader.warn_if_succeeded()?;
            reader.resolve(Until::End)
        });
        Ok(newest.await?.revision)
    }

    async fn state(&self) -> Result<Backup, transfer::Failure> {
        let state = with_archive(self.location, None, |reader| {
            reader.state_at(&reader.resolve(Until::End)?, Some(&tempfile::env::temp_dir()))
        });
        Ok(state.await?.into())
    }

    fn format_time(time_ms: u64) -> String {
        timestamp::format(time_ms)
    }
}
