//! The flags of automatic membership, and the list of declared members.

use std::{
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use api::tls::TlsSettings;
use host::{ListenUrl, StartError, Url, addresses::initial_cluster};
use proto::node::DeclaredMember;
use replica::limits::MEMBERS_MAX;

use super::{checks, flag_values::Values, text, values};

/// Maximum size of `--initial-cluster-file` and `--join-secret-file`.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Minimum length of the secret. Anyone who can reach the peer port can test guesses offline.
const SECRET_BYTES_MIN: usize = 16;

const LIST_FILE: &str = "initial-cluster-file";
const SECRET_FILE: &str = "join-secret-file";

/// The settings of `--initial-cluster-state auto`.
#[derive(Clone, Debug)]
pub struct AutoConfig {
    list: List,
    secret_file: Option<PathBuf>,
    /// Whether empty members restore the archive's cluster instead of refusing to start.
    pub restores: bool,
}

#[derive(Clone, Debug)]
enum List {
    Fixed(Vec<DeclaredMember>),
    File(PathBuf),
}

/// Reads the flags. Returns `None` in the other modes, which refuse these flags.
pub fn read(values: &Values, peers: (&[ListenUrl], Option<&TlsSettings>)) -> Result<Option<AutoConfig>, StartError> {
    let path = |name| Some(PathBuf::from(values.text(name))).filter(|path| !path.as_os_str().is_empty());
    let refused = |name, why| Err(checks::bad_value(values.get(name), why));
    let (mode, restores) = ("initial-cluster-state", values.read("auto-restore", values::switch)?);
    if values.text(mode) != "auto" {
        let set = [LIST_FILE, SECRET_FILE].into_iter().find(|name| path(name).is_some());
        return match set.or(restores.then_some("auto-restore")) {
            Some(name) => refused(name, "it needs --initial-cluster-state=auto"),
            None => Ok(None),
        };
    }
    if restores && values.text("backup-to").is_empty() {
        return refused("auto-restore", "it needs --backup-to, the archive to restore from");
    }
    let (secret_file, (listen_urls, tls)) = (path(SECRET_FILE), peers);
    let verifies_peers =
        tls.is_some_and(|tls| tls.trusted_ca_file.is_some()) && listen_urls.iter().all(|listen| listen.url.is_tls());
    if secret_file.is_none() && !verifies_peers {
        let why = "a joining member receives all data, so it must be authenticated. Set --join-secret-file, or use \
                   https peer URLs with --peer-trusted-ca-file";
        return refused(mode, why);
    }
    let fixed = values.get("initial-cluster");
    let list = match (path(LIST_FILE), fixed.given) {
        _ if !values.text("discovery-srv").is_empty() => {
            return refused(
                "discovery-srv",
                "DNS lists only the members that exist now; declare all of them instead",
            );
        }
        (Some(path), false) => List::File(path),
        (None, true) => List::Fixed(parse(&fixed.text, &fixed.origin, secret_file.is_some())?),
        // Without a list, each member would declare only itself and found its own cluster.
        _ => return refused(mode, "set either --initial-cluster or --initial-cluster-file"),
    };
    Ok(Some(AutoConfig {
        list,
        secret_file,
        restores,
    }))
}

impl AutoConfig {
    /// Returns the declared members, sorted by name. Reads `--initial-cluster-file` on every call.
    pub fn declared(&self) -> Result<Vec<DeclaredMember>, StartError> {
        match &self.list {
            List::Fixed(members) => Ok(members.clone()),
            List::File(path) => parse_file(&read_file(path, LIST_FILE)?, path, self.secret_file.is_some()),
        }
    }

    /// Returns whether `url` is a declared peer URL, or the list cannot be read.
    pub fn may_declare(&self, url: &str) -> bool {
        let has_url = |member: &DeclaredMember| member.peer_urls.iter().any(|declared| declared == url);
        self.declared().ok().is_none_or(|members| members.iter().any(has_url))
    }

    /// Reads the shared secret. Whitespace around it is ignored, because editors add a final newline.
    pub fn secret(&self) -> Result<Option<Vec<u8>>, StartError> {
        let Some(path) = &self.secret_file else { return Ok(None) };
        let secret = read_file(path, SECRET_FILE)?.trim_ascii().to_vec();
        if secret.len() < SECRET_BYTES_MIN {
            let why = format!("the secret needs at least {SECRET_BYTES_MIN} bytes; `openssl rand -hex 32` creates one");
            return Err(bad_file(path, SECRET_FILE, &why));
        }
        Ok(Some(secret))
    }
}

/// Reads a small file, without its byte order mark.
fn read_file(path: &Path, flag: &str) -> Result<Vec<u8>, StartError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read {
        Err(error) => Err(bad_file(path, flag, &error.to_string())),
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err(bad_file(path, flag, "the file is larger than 64 KiB")),
        Ok(_) => Ok(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes).to_vec()),
    }
}

fn bad_file(path: &Path, flag: &str, why: &str) -> StartError {
    StartError::bad_value(&path.to_string_lossy(), &format!("--{flag}"), why)
}

/// Parses `name=url` items that are separated by commas or line breaks. `#` starts a comment.
fn parse_file(bytes: &[u8], path: &Path, has_secret: bool) -> Result<Vec<DeclaredMember>, StartError> {
    let refused = |why: &str| bad_file(path, LIST_FILE, why);
    let text = text::decode(bytes).map_err(|why| refused(&why))?;
    if text.contains('\0') {
        return Err(refused("the file is not text"));
    }
    let mut items = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default();
        for item in line.split(',').filter(|item| !item.trim().is_empty()) {
            let parts: Vec<_> = item.split('=').map(str::trim).collect();
            if has_marker(parts[0]) {
                return Err(refused(&format!(
                    "line {number}: {:?} is not a member's name. Write name=url without a bullet or a key, and start a \
                     comment with #",
                    parts[0]
                )));
            }
            items.push(parts.join("="));
        }
    }
    parse(
        &items.join(","),
        &format!("--{LIST_FILE} ({})", path.display()),
        has_secret,
    )
}

/// Returns whether `name` starts with a bullet, a key or a comment sign of another format, as in `- a`, `1. a` or `//a`.
fn has_marker(name: &str) -> bool {
    let is_sign = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let first_word = name.split_once(char::is_whitespace).map(|(word, _)| word);
    name.starts_with(is_sign) || first_word.is_some_and(|word| word.ends_with(is_sign))
}

fn parse(text: &str, origin: &str, has_secret: bool) -> Result<Vec<DeclaredMember>, StartError> {
    let refused = |why: &str| Err(StartError::bad_value(text, origin, why));
    let members = initial_cluster::parse(text, origin)?;
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        return refused(&format!("it must declare between 1 and {MEMBERS_MAX} members"));
    }
    if !has_secret && !members.iter().flat_map(|(_, urls)| urls).all(Url::is_tls) {
        return refused("without --join-secret-file, all peer URLs must be https");
    }
    let first = members[0].0.clone();
    let members = initial_cluster::with_ids(members, &first, "")?;
    let declared = members.into_iter().map(|member| DeclaredMember {
        peer_urls: member.entry().peer_urls,
        name: member.name,
    });
    let mut declared: Vec<DeclaredMember> = declared.collect();
    declared.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(declared)
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn declared(contents: &[u8]) -> Result<Vec<DeclaredMember>, StartError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, contents).unwrap();
        parse_file(&read_file(file.path(), LIST_FILE)?, file.path(), true)
    }

    #[test]
    fn list_is_the_same_however_the_file_was_saved() {
        let clean = declared(b"a=http://a:1,b=http://b:1").unwrap();
        for text in [
            "b=http://b:1\na=http://a:1\n",
            "\u{feff}a=http://a:1,\r\nb=http://b:1\r\n\r\n",
            "# members\ra = http://a:1 # zone 1\r\tb=http://b:1",
        ] {
            assert_eq!(declared(text.as_bytes()).as_ref(), Ok(&clean), "{text:?}");
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(declared(&utf16).as_ref(), Ok(&clean), "{text:?} in UTF-16");
        }
    }

    #[test]
    fn unusable_list_is_refused_with_its_cause() {
        for (contents, cause) in [
            (&b"# none\n"[..], "between 1 and 64 members"),
            (b"a\xe4=http://a:1", "neither UTF-8 nor UTF-16"),
            (b"a=http://a:1\0\0", "not text"),
            (
                b"a=http://a:1\r\n- b=http://b:1",
                "line 2: \"- b\" is not a member's name",
            ),
            (b"a=http://a:1\n// b=http://b:1", "start a comment with #"),
            (b"a=http://a:1\n;b=http://b:1", "not a member's name"),
            (b"1. a=http://a:1", "not a member's name"),
            (b"initial-cluster: a=http://a:1", "not a member's name"),
            (b"a=http://a:1\nb", "not of the form name=url"),
            (b"a=http://a:1\nb=http://a:1", "duplicate url"),
            (&vec![b'#'; 70_000], "larger than 64 KiB"),
        ] {
            let error = declared(contents).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn accepted_list_parses_again_to_the_same_members(text in "([ab#=, \r\n]|=http://[ab]:[12]|\\PC){0,12}") {
            if let Ok(members) = parse_file(text.as_bytes(), Path::new("list"), true) {
                let items = members.iter().flat_map(|member| {
                    member.peer_urls.iter().map(|url| format!("{}={url}\n", member.name))
                });
                let again = parse_file(items.collect::<String>().as_bytes(), Path::new("list"), true);
                prop_assert_eq!(again, Ok(members));
            }
        }
    }
}
