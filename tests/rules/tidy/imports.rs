//! Finds import cycles between the files of one crate.
//!
//! A file depends on the file that defines an item which it imports or names by a path. Re-exports are followed to that
//! definition. A `pub use` alone is no dependency, so a parent can re-export the items of children that import it. A
//! glob is a dependency on the module that it names. Comments and test code do not count.
//!
//! Method calls are not resolved, so a type's file can still call a method that another file adds to the type.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::source::Source;

/// The segments of a path, or the names that lead from the crate's root to a module.
type Path<'a> = Vec<&'a str>;

/// For each file, the files that it depends on, each with one item that it uses from there.
type Graph<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

#[derive(Default)]
struct Module<'a> {
    file: &'a str,
    /// The names that `use` declarations bind, and their paths.
    names: BTreeMap<&'a str, Path<'a>>,
    /// The paths that the module depends on.
    paths: Vec<Path<'a>>,
}

struct Crate<'a> {
    directory: &'a str,
    sources: &'a [Source],
    modules: BTreeMap<Path<'a>, Module<'a>>,
}

/// Returns the cycles of the crate whose root is in `directory`: for each file, the shortest cycle in which it sorts
/// first. A cycle is allowed if all its files are in the same one of the `exempt` modules.
///
/// The root is `lib.rs`, or `main.rs` without one. A binary beside a library is in no cycle, because the library cannot
/// import it.
pub fn cycles(directory: &str, sources: &[Source], exempt: &[&str]) -> Vec<String> {
    let mut files = Crate {
        directory,
        sources,
        modules: BTreeMap::new(),
    };
    files.add_file(&[]);
    let graph = files.graph();
    graph
        .keys()
        .filter_map(|file| shortest_cycle(&graph, file, exempt))
        .collect()
}

fn shortest_cycle(graph: &Graph, start: &str, exempt: &[&str]) -> Option<String> {
    let module_of = |file: &str| {
        let stem = std::path::Path::new(file.trim_end_matches(".rs"));
        exempt.iter().find(|module| stem.starts_with(module))
    };
    let mut seen = BTreeSet::new();
    let mut queue = VecDeque::from([(start, start.to_owned(), module_of(start).is_some())]);
    while let Some((file, trail, is_allowed)) = queue.pop_front() {
        for (&next, item) in graph.get(file).into_iter().flatten() {
            let trail = format!("{trail}\n    uses `{item}` from {next}");
            let is_allowed = is_allowed && module_of(next) == module_of(start);
            if next == start && !is_allowed {
                return Some(trail);
            }
            if next > start && seen.insert((next, is_allowed)) {
                queue.push_back((next, trail, is_allowed));
            }
        }
    }
    None
}

impl<'a> Crate<'a> {
    /// Adds the module `at` from its own file, and its submodules.
    fn add_file(&mut self, at: &[&'a str]) {
        let stem = [&[self.directory], at].concat().join("/");
        let suffixes = if at.is_empty() {
            ["/lib.rs", "/main.rs"]
        } else {
            [".rs", "/mod.rs"]
        };
        let source = suffixes.iter().find_map(|suffix| {
            let path = format!("{stem}{suffix}");
            self.sources.iter().find(|source| source.path == path)
        });
        let source = source.unwrap_or_else(|| panic!("the module {stem} has no file"));
        self.add_module(at, &source.path, &mut &tokens(&source.shipped)[..]);
    }

    /// Adds the module `at`, and consumes its `tokens` up to the closing brace or the end of the file.
    fn add_module(&mut self, at: &[&'a str], file: &'a str, tokens: &mut &[&'a str]) {
        let mut module = Module {
            file,
            ..Module::default()
        };
        let (mut depth, mut before) = (0, "");
        while let Some(&token) = tokens.split_off_first() {
            match (token, *tokens) {
                ("{", _) => depth += 1,
                ("}", _) if depth == 0 => break,
                ("}", _) => depth -= 1,
                ("mod", [name, ";", ..]) => self.add_file(&[at, &[name]].concat()),
                ("mod", [name, "{", rest @ ..]) => {
                    *tokens = rest;
                    self.add_module(&[at, &[name]].concat(), file, tokens);
                }
                // `use<..>` is a bound, not a declaration.
                ("use", [next, ..]) if *next != "<" => {
                    let is_reexport = ["pub", ")"].contains(&before);
                    for (name, path) in use_tree(&[], tokens) {
                        if !is_reexport || name == "*" {
                            module.paths.push(path.clone());
                        }
                        module.names.insert(name, path);
                    }
                }
                // A lowercase name on its own could be a variable or a field, unless it is called.
                (_, [next, ..])
                    if ![".", "::", "fn"].contains(&before)
                        && (token.starts_with(char::is_uppercase) || ["::", "("].contains(next)) =>
                {
                    let mut path = vec![token];
                    while let ["::", segment, rest @ ..] = *tokens {
                        path.push(segment);
                        *tokens = rest;
                    }
                    module.paths.push(path);
                }
                _ => {}
            }
            before = token;
        }
        self.modules.insert(at.to_vec(), module);
    }

    fn graph(&self) -> Graph<'a> {
        let mut graph = Graph::new();
        for (at, module) in &self.modules {
            let items = module.paths.iter().filter_map(|path| self.resolve(at, path));
            for (file, item) in items.filter(|(file, _)| *file != module.file) {
                graph.entry(module.file).or_default().entry(file).or_insert(item);
            }
        }
        graph
    }

    /// Returns the file and the name of the item that `path` names in the module `at`. Returns `None` for a module. A
    /// name from another crate counts as an item of the module that imports it last.
    fn resolve(&self, at: &[&'a str], path: &[&'a str]) -> Option<(&'a str, &'a str)> {
        let (module, (&name, rest)) = (&self.modules[at], path.split_first()?);
        let child = [at, &[name]].concat();
        let is_child = self.modules.contains_key(&child);
        // In `use anyhow::anyhow`, the first segment is a crate and not the imported name.
        let imported = module
            .names
            .get(name)
            .filter(|path| name != "*" && (is_child || path[0] != name));
        match (name, imported) {
            ("crate", _) => self.resolve(&[], rest),
            ("super", _) => self.resolve(at.split_last()?.1, rest),
            ("self", _) => self.resolve(at, rest),
            // A module and a function can have the same name.
            (_, Some(imported)) if !is_child || rest.is_empty() => self.resolve(at, &[imported, rest].concat()),
            _ if is_child => self.resolve(&child, rest),
            _ => Some((module.file, name)),
        }
    }
}

/// Consumes the tree of a `use` declaration, and returns the names that it binds with their paths.
fn use_tree<'a>(prefix: &[&'a str], tokens: &mut &[&'a str]) -> Vec<(&'a str, Path<'a>)> {
    let (mut path, mut alias, mut bound) = (prefix.to_vec(), None, Vec::new());
    while let Some(&token) = tokens.split_off_first() {
        match token {
            "{" => {
                bound.extend(use_tree(&path, tokens));
                path.truncate(prefix.len());
            }
            "," | "}" | ";" => {
                if path.len() > prefix.len() {
                    path.pop_if(|last| *last == "self");
                    bound.push((alias.take().unwrap_or(path[path.len() - 1]), path));
                }
                if token != "," {
                    break;
                }
                path = prefix.to_vec();
            }
            "as" => alias = tokens.split_off_first().copied(),
            "::" => {}
            segment => path.push(segment),
        }
    }
    bound
}

/// Splits code into words, `::`, `..` and single punctuation marks.
fn tokens(code: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while !rest.is_empty() {
        let word = rest.find(|char: char| !char.is_ascii_alphanumeric() && char != '_');
        let is_pair = rest.starts_with("::") || rest.starts_with("..");
        let (token, tail) = rest.split_at(if is_pair { 2 } else { word.unwrap_or(rest.len()).max(1) });
        tokens.push(token);
        rest = tail.trim_start();
    }
    tokens
}

/// Returns the cycles of a crate in which `a/mod.rs` imports `b.rs`, and `b.rs` contains `code`.
fn cycles_with(code: &str) -> Vec<String> {
    let files = [
        ("src/lib.rs", "mod a; mod b; pub use a::{A, A as Renamed, leaf::Leaf};"),
        (
            "src/a/mod.rs",
            "pub mod leaf; pub use leaf::leaf; use crate::b::B; pub struct A; pub fn f() {}",
        ),
        ("src/a/leaf.rs", "pub struct Leaf; pub fn leaf() {}"),
        ("src/b.rs", code),
    ];
    cycles("src", &files.map(|(path, text)| Source::new(path, text)), &[])
}

#[test]
fn cycle_is_allowed_only_within_an_exempt_module() {
    for (code, count) in [("", 0), ("use crate::a::A;", 1)] {
        let files = [
            ("src/lib.rs", "mod a; mod ab;"),
            ("src/a.rs", "mod leaf; use leaf::Leaf;"),
            ("src/a/leaf.rs", "use super::A; use crate::ab::B;"),
            ("src/ab.rs", code),
        ];
        let sources = files.map(|(path, text)| Source::new(path, text));
        assert_eq!(cycles("src", &sources, &["src/a"]).len(), count, "{code}");
    }
}

#[test]
fn root_is_the_library_or_else_the_binary() {
    let files = [
        ("src/a.rs", "use crate::Root;"),
        ("src/main.rs", "mod a; use a::A;"),
        ("src/lib.rs", "mod a;"),
    ];
    let sources = files.map(|(path, text)| Source::new(path, text));
    assert_eq!(cycles("src", &sources[..2], &[]).len(), 1);
    assert_eq!(cycles("src", &sources, &[]), [""; 0]);
}

#[test]
fn cycle_is_found_through_every_kind_of_path() {
    for (code, item) in [
        ("use crate::a::A;", "A"),
        ("use super::{a::{leaf::Leaf, A as _}};", "A"),
        ("use self::super::a::*;", "*"),
        ("use crate::Renamed;", "A"),
        ("use crate::a::{self}; fn g() { a::f() }", "f"),
        ("fn g() { assert!(crate::A::new::<u8>()); }", "A"),
        ("fn g() { B { ..super::a::f() } }", "f"),
        ("pub(crate) use crate::A; fn g(_: A) {}", "A"),
        ("mod inner { fn g() {} use super::super::A; }", "A"),
    ] {
        let cycle = format!("src/a/mod.rs\n    uses `B` from src/b.rs\n    uses `{item}` from src/a/mod.rs");
        assert_eq!(cycles_with(code), [cycle], "{code}");
    }
}

#[test]
fn tests_doc_links_and_re_exports_form_no_cycle() {
    for code in [
        "#[cfg(test)] mod tests { use crate::A; }",
        "#[cfg(test)] mod fixtures;",
        "/// See [`crate::A`].\nconst TEXT: &str = \"crate::A\";",
        "use crate::{Leaf, a::leaf}; fn g() { leaf() }",
        "pub use crate::a::f; fn g(f: u8) -> impl Sized + use<> { f.f() }",
        "use a::a; use other::A;",
    ] {
        assert_eq!(cycles_with(code), [""; 0], "{code}");
    }
}
