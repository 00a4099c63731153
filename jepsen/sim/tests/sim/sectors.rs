//! Tests the simulated file.

use sim::sectors::Sectors;

#[test]
fn power_loss_tears_only_unsynced_sectors() {
    let mut file = Sectors::default();
    file.append(&[1; 700]);
    file.sync();
    file.append(&[2; 1000]);
    let mut answers = [false, true, false].into_iter();
    file.lose(|| answers.next().unwrap_or(false));
    assert_eq!(file.all()[..700], [1; 700]);
    assert_eq!(file.all()[700..1024], [0; 324], "the rest of the second sector is lost");
    assert_eq!(file.all()[1024..], [2; 512], "the third one is there");
}
