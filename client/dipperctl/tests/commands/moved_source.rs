//! A cluster that a move has closed stays closed, and does not look alive.

use dipper_client::{ServerError, etcdserverpb::AlarmType};
use testkit::{Kind, text::assert_contains};

use super::{members::dipperctl, move_limits::Single};

/// Returns a source and its destination after a move.
async fn moved() -> (Single, Single) {
    let source = Single::start(Kind::Dipper);
    source.client.put("owner", "before").await.unwrap();
    let destination = source.standby(&[], &[]);
    dipperctl(&["--endpoints", &source.url, "move", "--max-pause=1m", &destination.url]);
    (source, destination)
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_disarm_keeps_only_the_alarm_of_the_move() {
    let (source, _destination) = moved().await;
    let of_move = source.client.alarms().await.unwrap().alarms;
    source.raise(AlarmType::Corrupt, 9).await;
    let output = dipperctl(&["--endpoints", &source.url, "alarm", "disarm"]);
    assert_contains(&output, "move --abandon --force DESTINATION");
    assert_eq!(source.client.alarms().await.unwrap().alarms, of_move);
    let refused = source.client.put("owner", "old clients").await.unwrap_err();
    assert_eq!(refused.row(), Some(&ServerError::Corrupt));
}
