//! Reads the manual, and keeps the generated parts of its reference pages up to date. `make docs` runs every test whose
//! name ends with `page_is_up_to_date`, with `DIPPER_WRITE_DOCS` set.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

const END: &str = "<!-- End of generated text. -->";

/// Returns the text of `page`, a path below the manual's directory. Unlike with `include_str!`, an edit of the page
/// needs no rebuild.
pub fn read(page: &str) -> String {
    fs::read_to_string(path_of(page)).unwrap_or_else(|error| panic!("cannot read {page}: {error}"))
}

fn path_of(page: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page)
}

/// Fails unless the generated parts of the file `page` of `docs/reference` are up to date. With `DIPPER_WRITE_DOCS`,
/// writes them instead. `parts` has the source and text of each part, which lies between two comments.
pub fn assert_parts(page: &str, parts: &[(&str, String)]) {
    let page_path = format!("reference/{page}");
    let written = read(&page_path);
    let mut wanted = written.clone();
    for (source, text) in parts {
        let start = format!("<!-- `make docs` generates this from {source}. -->");
        let (before, rest) = wanted
            .split_once(&start)
            .unwrap_or_else(|| panic!("the page lacks {start}"));
        let (_, after) = rest.split_once(END).unwrap_or_else(|| panic!("the page lacks {END}"));
        wanted = format!("{before}{start}\n\n{}\n\n{END}{after}", text.trim());
    }
    if std::env::var_os("DIPPER_WRITE_DOCS").is_some() {
        fs::write(path_of(&page_path), wanted).unwrap();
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
