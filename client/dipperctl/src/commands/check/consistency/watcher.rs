//! Records a watch through the client library, which logs in, adds the run's prefix and resumes broken streams.

use std::convert::Infallible;

use checkers::history::WatchStep;
use dipper_client::{Error, etcdserverpb::watch_create_request::FilterType};
use requests::{RecordedWatch, Watching};
use tokio::time::sleep;

use super::session::RETRY_PAUSE;

/// Returns a future that records `watch` until it is dropped, and continues after each compaction that overtakes it.
pub fn follow(mut watch: RecordedWatch<'_>) -> Watching<'_> {
    Box::pin(async move {
        loop {
            let Err(error) = read(&mut watch).await;
            let compact_revision = match error {
                Error::Compacted { compact_revision } => compact_revision,
                _ => 0,
            };
            let step = WatchStep::Canceled {
                revision: 0,
                compact_revision,
                reason: error.to_string(),
            };
            watch.record(step, None);
            watch.request.start_revision = watch.request.start_revision.max(compact_revision + 1);
            sleep(RETRY_PAUSE).await;
        }
    })
}

async fn read(watch: &mut RecordedWatch<'_>) -> Result<Infallible, Error> {
    let request = watch.request.clone();
    watch.record(WatchStep::Asked(request.clone()), None);
    let mut builder = watch.connection.client.watch(request.key).range_end(request.range_end);
    if request.prev_kv {
        builder = builder.prev_kv();
    }
    if request.no_put {
        builder = builder.filter(FilterType::Noput);
    }
    if request.no_delete {
        builder = builder.filter(FilterType::Nodelete);
    }
    let mut watcher = builder.keep_duplicates().start_revision(request.start_revision).await?;
    // A proxy makes up the header of this response, so its revision proves nothing.
    watch.record(WatchStep::Created { revision: 0 }, None);
    loop {
        let batch = watcher.next().await.expect("a watcher never ends")?;
        if batch.events.is_empty() {
            continue;
        }
        let step = WatchStep::Events {
            revision: batch.header.revision,
            events: batch.events.iter().map(messages::event).collect(),
            fragment: false,
        };
        watch.record(step, Some(batch.header));
    }
}
