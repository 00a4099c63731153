//! `snapshot list`, which shows the ranges that an archive can restore.

use clap::Args;
use dipper_client::restore::RestoreRecord;

use crate::{
    args::global::Global,
    failure::Failure,
    output::{Format, json, print_line, print_note, timestamp},
    support::archive::{open, runtime},
};

#[derive(Debug, Args)]
pub struct List {
    /// The archive's directory or bucket URL, as given to --backup-to
    #[arg(long)]
    from: String,
}

impl List {
    pub fn run(self, global: &Global) -> Result<(), Failure> {
        let mut output = global.output()?;
        if matches!(output.format, Format::Fields | Format::Protobuf) {
            output.format = Format::Simple;
        }
        let (archive, runtime) = (open(&self.from)?, runtime()?);
        let (mut rows, mut objects) = (Vec::new(), Vec::new());
        let timelines = runtime.block_on(archive.timelines())?;
        for timeline in &timelines {
            // They show which cluster a timeline belongs to. Unreadable ones must not hide the ranges.
            let peer_urls = Vec::from_iter(runtime.block_on(timeline.peer_urls()).unwrap_or_default());
            if timelines.len() > 1 && !peer_urls.is_empty() && output.format != Format::Json {
                let (id, urls) = (timeline.id(), peer_urls.join(", "));
                print_note(&format!("Timeline {id:016x} was written by the members at {urls}"));
            }
            let peer_urls: Vec<_> = peer_urls.iter().map(|url| json::string(url)).collect();
            if let Some(damage) = runtime.block_on(timeline.end_damage())? {
                let id = timeline.id();
                print_note(&format!(
                    "Warning: timeline {id:016x}: {damage}. Run `dipperctl snapshot verify`"
                ));
            }
            let mut restores = runtime.block_on(timeline.restores())?;
            for record in restores.iter().filter(|_| output.format != Format::Json) {
                print_note(&format!(
                    "Timeline {:016x}: {}",
                    timeline.id(),
                    doctor::describe_restore(record)
                ));
            }
            for span in runtime.block_on(timeline.spans())? {
                let earlier = restores.extract_if(.., |record| record.revision <= span.from_revision);
                let earlier: Vec<String> = earlier.map(|record| restore_to_json(&record)).collect();
                let (from, to) = (timestamp::format(span.from_ms), timestamp::format(span.to_ms));
                let encrypted = encryption(span.encrypted_snapshots, span.snapshots);
                let id = format!("{:016x}", timeline.id());
                objects.push(
                    json::Object::new()
                        .raw("cluster", json::string(&id))
                        .raw("from", json::string(&from))
                        .raw("to", json::string(&to))
                        .raw("from_revision", span.from_revision)
                        .raw("to_revision", span.to_revision)
                        .raw("snapshots", span.snapshots)
                        .raw("encrypted", json::string(encrypted))
                        .raw("peer_urls", json::array(&peer_urls))
                        .raw("after_restores", json::array(&earlier))
                        .end(),
                );
                let revisions = format!("{} to {}", span.from_revision, span.to_revision);
                rows.push(vec![
                    id,
                    from,
                    to,
                    revisions,
                    span.snapshots.to_string(),
                    encrypted.to_owned(),
                ]);
            }
        }
        if rows.is_empty() && output.format != Format::Json {
            return print_line("the archive has no restorable snapshot yet");
        }
        output.rows(
            &["cluster", "from", "to", "revisions", "snapshots", "encrypted"],
            &rows,
            &json::array(&objects),
        )
    }
}

fn restore_to_json(record: &RestoreRecord) -> String {
    json::Object::new()
        .raw("time", json::string(&timestamp::format(record.time_ms)))
        .raw("replaced_revision", record.replaced_revision)
        .raw("revision", record.revision)
        .raw("backup_revision", record.backup.unwrap_or_default().revision)
        .end()
}

/// Describes how many of the snapshots are encrypted.
pub fn encryption(encrypted: usize, total: usize) -> &'static str {
    match encrypted {
        0 => "no",
        all if all == total => "yes",
        _ => "partly",
    }
}
