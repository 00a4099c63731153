//! A row for each page of the console, which `tests/clients/browser/states.js` opens in Chromium.

use std::process::Command;

use serde_json::{Value, json};
use testkit::process::stdout;

use super::{
    cell::{Action, Cell, Ending, Outcome, Row},
    expectations::Class,
    scene::Scene,
    seed::NEW_VALUE,
};

/// Returns the rows. Consecutive ones belong to different views, as the script requires.
///
/// The console shows no users and leases either while a member serves no keys.
fn rows() -> [Row; 7] {
    let row = |class, name: &str| Row::new(class, Action::Page(name.to_owned()));
    [
        row(Class::Diagnosis, "overview"),
        row(Class::Read, "keys/").shows("new-leased"),
        row(Class::Read, "leases").shows("new-leased"),
        row(Class::Read, "keys/app/key").shows(NEW_VALUE),
        row(Class::Read, "leases/103").shows("new-leased"),
        row(Class::Status, "requests"),
        row(Class::Read, "access").shows("new-user"),
    ]
}

/// Opens the pages of the subject's console. Panics if its navigation links to a page without a row.
pub fn open_all(scene: &Scene) -> Vec<Cell> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/browser/states");
    let rows = rows();
    let wanted = rows.iter().map(|row| {
        let has_result = scene.state.serves(row.class) && row.class != Class::Diagnosis;
        let texts = if has_result {
            json!(row.shown())
        } else {
            json!(scene.state.names())
        };
        json!({"name": row.action.text(), "texts": texts})
    });
    let wanted = wanted.collect::<Value>().to_string();
    let output = stdout(Command::new(script).args([scene.subject_url(), &wanted]));
    let pages: Vec<Value> = serde_json::from_str(&output).unwrap();
    assert_eq!(pages.len(), rows.len(), "{output}");
    let cell = |(row, page): (Row, Value)| {
        let ending = match page["state"].as_str() {
            Some("live") => Ending::Succeeded,
            Some("stale") => Ending::Failed,
            _ => Ending::Hung,
        };
        let text = page["text"].as_str().unwrap().to_owned();
        Cell::measure(row, |_| Outcome { ending, text })
    };
    rows.into_iter().zip(pages).map(cell).collect()
}
