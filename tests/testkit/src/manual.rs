//! Keeps the generated parts of the manual's reference pages up to date. `make docs` runs every test whose name ends
//! with `page_is_up_to_date`, with `DIPPER_WRITE_DOCS` set.

use std::{fmt::Write as _, fs, path::Path};

const END: &str = "<!-- End of generated text. -->";

/// Fails unless the file `page` of `docs/reference` is `text`. With `DIPPER_WRITE_DOCS`, writes the file instead.
pub fn assert_page(page: &str, text: &str) {
    assert_edited(page, |_| text.to_owned());
}

/// Like [`assert_page`], for a page that is partly written by hand. `parts` has the source and text of each generated
/// part, which lies between two comments.
pub fn assert_parts(page: &str, parts: &[(&str, String)]) {
    assert_edited(page, |written| {
        let mut page = written.to_owned();
        for (source, text) in parts {
            let start = format!("<!-- `make docs` generates this from {source}. -->");
            let (before, rest) = page
                .split_once(&start)
                .unwrap_or_else(|| panic!("the page lacks {start}"));
            let (_, after) = rest.split_once(END).unwrap_or_else(|| panic!("the page lacks {END}"));
            page = format!("{before}{start}\n\n{}\n\n{END}{after}", text.trim());
        }
        page
    });
}

fn assert_edited(page: &str, edit: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/reference")
        .join(page);
    let written = fs::read_to_string(&path).unwrap_or_default();
    let wanted = edit(&written);
    if std::env::var_os("DIPPER_WRITE_DOCS").is_some() {
        fs::write(&path, wanted).unwrap();
        return;
    }
    let difference = wanted
        .lines()
        .zip(written.lines())
        .find(|(wanted, written)| wanted != written);
    assert!(
        written == wanted,
        "docs/reference/{page} is out of date: run `make docs`, or this test with DIPPER_WRITE_DOCS=1. The first \
         difference, as generated and as written: {difference:#?}"
    );
}

/// Formats a Markdown table, followed by an empty line.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut text = format!("| {} |\n|{}\n", headings.join(" | "), "---|".repeat(N));
    for row in rows {
        writeln!(text, "| {} |", row.map(|cell| cell.replace('|', "\\|")).join(" | ")).unwrap();
    }
    text + "\n"
}

/// Converts help text to one line of Markdown. Flags become code, and paths of the manual become links.
pub fn prose(help: &str) -> String {
    let mut is_code = false;
    let words = help.split_whitespace().map(|word| {
        let was_code = is_code;
        is_code ^= word.matches('`').count() % 2 == 1;
        if was_code || word.contains('`') {
            return word.to_owned();
        }
        let inner = word.trim_start_matches('(');
        let opening = &word[..word.len() - inner.len()];
        let inner = inner.trim_end_matches(['.', ',', ';', ':', ')']);
        let closing = &word[opening.len() + inner.len()..];
        match inner.strip_prefix("docs/") {
            Some(path) => format!("{opening}[{path}](../{path}){closing}"),
            None if inner.starts_with("--") || inner.contains(['*', '<', '$']) => {
                format!("{opening}`{inner}`{closing}")
            }
            None => word.to_owned(),
        }
    });
    words.collect::<Vec<_>>().join(" ")
}
