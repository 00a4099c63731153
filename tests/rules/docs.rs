//! Checks the documentation against the repository: links resolve, and every page of the manual is reachable from the
//! README. Paths of the manual in messages and comments resolve too.
//!
//! External links and the accuracy of the text are not checked.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Component, Path, PathBuf},
};

use crate::{root, tidy::tree};

/// Markdown pages by relative path, with code blocks removed.
type Pages = BTreeMap<PathBuf, String>;

fn pages() -> Pages {
    let (root, mut pages) = (root(), Pages::new());
    let mut directories = vec![root.clone()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy();
            if path.is_dir() && !name.starts_with('.') && name != "target" && name != "run" {
                directories.push(path);
            } else if name.ends_with(".md") {
                let text = without_code_blocks(&fs::read_to_string(&path).unwrap());
                pages.insert(path.strip_prefix(&root).unwrap().to_owned(), text);
            }
        }
    }
    assert!(pages.len() > 5, "too few pages were found: {:?}", pages.keys());
    pages
}

fn without_code_blocks(text: &str) -> String {
    let blocks = text.split("\n```").enumerate();
    blocks.filter(|(at, _)| at % 2 == 0).map(|(_, block)| block).collect()
}

/// Returns the targets of all `[text](target)` links, except external ones.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://"))
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    let letters = headings.map(|heading| heading.trim_start_matches('#').trim().to_lowercase());
    letters
        .map(|heading| heading.replace(' ', "-"))
        .map(|heading| heading.replace(|letter: char| !(letter.is_alphanumeric() || "-_".contains(letter)), ""))
        .collect()
}

/// Resolves a link relative to `page`. For example, `docs/../a.md` becomes `a.md`.
fn resolved(page: &Path, target: &str) -> PathBuf {
    let mut path = page.parent().unwrap().to_owned();
    for part in Path::new(target).components() {
        match part {
            Component::ParentDir => assert!(path.pop(), "{target} leads out of the tree"),
            Component::CurDir => {}
            part => path.push(part),
        }
    }
    path
}

/// Returns an error message if `link` on `page` is broken.
fn broken(pages: &Pages, page: &Path, link: &str) -> Option<String> {
    let (target, anchor) = link
        .split_once('#')
        .map_or((link, None), |(target, anchor)| (target, Some(anchor)));
    let path = if target.is_empty() {
        page.to_owned()
    } else {
        resolved(page, target)
    };
    let complaint = |why: &str| Some(format!("{}: {link}: {why}", page.display()));
    if !root().join(&path).exists() {
        return complaint("there is no such file");
    }
    let is_heading = |anchor| pages.get(&path).is_some_and(|text| anchors(text).contains(anchor));
    let is_lost = anchor.is_some_and(|anchor| !is_heading(anchor));
    is_lost.then(|| complaint("there is no such heading")).flatten()
}

#[test]
fn every_doc_link_resolves_to_a_file_and_heading() {
    let pages = pages();
    let all = pages
        .iter()
        .flat_map(|(page, text)| links(text).map(move |link| (page, link)));
    let broken: Vec<_> = all.filter_map(|(page, link)| broken(&pages, page, link)).collect();
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn broken_doc_link_is_reported() {
    let page = |name: &str, text: &str| (PathBuf::from(name), without_code_blocks(text));
    let code = "\n```\n# not a heading\n```\n";
    let pages = Pages::from([
        page("README.md", &format!("# A `b` c, d\n{code}")),
        page("docs/reference/errors.md", "# X"),
    ]);
    let is_broken = |link| broken(&pages, Path::new("docs/reference/errors.md"), link).is_some();
    for sound in ["#x", "../../README.md", "../../README.md#a-b-c-d", "../../kv/src"] {
        assert!(!is_broken(sound), "{sound}");
    }
    for wrong in ["#y", "README.md", "../../README.md#not-a-heading", "../../kv/src#x"] {
        assert!(is_broken(wrong), "{wrong}");
    }
}

/// Returns the pages of the manual that `text` names by their path from the root, each with its anchor if it has one.
fn manual_paths(text: &str) -> impl Iterator<Item = &str> {
    let is_in_path = |letter: char| letter.is_ascii_alphanumeric() || "/#._-".contains(letter);
    text.match_indices("docs/").filter_map(move |(at, _)| {
        let path = text[at..].split(|letter| !is_in_path(letter)).next()?;
        let path = path.trim_end_matches('.');
        (path.contains(".md") && !path.contains("..")).then_some(path)
    })
}

#[test]
fn every_manual_path_in_a_message_or_comment_resolves() {
    let pages = pages();
    let (mut count, mut complaints) = (0, Vec::new());
    for (file, text) in tree() {
        for path in manual_paths(&text) {
            count += 1;
            // `broken` resolves a link relative to its page, so this uses a page in the root.
            let complaint = broken(&pages, Path::new("README.md"), path);
            complaints.extend(complaint.map(|_| format!("{file}: {path}")));
        }
    }
    assert!(count > 100, "only {count} paths were found");
    assert!(
        complaints.is_empty(),
        "no such page or heading:\n{}",
        complaints.join("\n")
    );
}

#[test]
fn every_docs_page_is_reachable_from_the_readme() {
    let pages = pages();
    let (mut found, mut next) = (BTreeSet::new(), vec![PathBuf::from("README.md")]);
    while let Some(page) = next.pop() {
        let Some(text) = pages.get(&page) else { continue };
        let targets = links(text).map(|link| resolved(&page, link.split('#').next().unwrap()));
        next.extend(targets.filter(|target| !found.contains(target)));
        found.insert(page);
    }
    let lost = pages
        .keys()
        .filter(|page| page.starts_with("docs") && !found.contains(*page));
    let lost: Vec<_> = lost.collect();
    assert!(lost.is_empty(), "no link leads from README.md to {lost:?}");
}
