//! Explains why `get` printed no keys or only some.

use dipper_client::etcdserverpb::{RangeRequest, RangeResponse};

use crate::output::go_format::quoted;

/// Returns the reason why `response` is empty or partial, if it is.
pub fn missing_keys(request: &RangeRequest, response: &RangeResponse) -> Option<String> {
    let (shown, count) = (response.kvs.len(), response.count);
    let (created, modified) = (
        [request.min_create_revision, request.max_create_revision],
        [request.min_mod_revision, request.max_mod_revision],
    );
    if response.more {
        // The count is that of the range, before the filters.
        let total = if [created, modified] == [[0; 2]; 2] {
            count.to_string()
        } else {
            "the matching".to_owned()
        };
        return Some(format!("Showing {shown} of {total} keys because of --limit"));
    }
    if shown > 0 {
        return None;
    }
    if count > 0 {
        return Some(format!(
            "No key matches the revision filters; without them, the range has {count}"
        ));
    }
    let (key, end) = (quoted(&request.key), quoted(&request.range_end));
    let at = match request.revision {
        0 => String::new(),
        revision => format!(" at revision {revision}"),
    };
    Some(match &request.range_end[..] {
        [] => format!("No key {key}{at}"),
        [0] if request.key[..] == [0] => format!("No keys{at}"),
        [0] => format!("No keys from {key} on{at}"),
        range_end if *range_end <= request.key[..] => {
            format!("No keys: the range end {end} does not sort after {key}")
        }
        range_end if *range_end == dipper_client::prefix_end(&request.key)[..] => {
            format!("No keys with the prefix {key}{at}")
        }
        _ => format!("No keys from {key} up to {end}{at}"),
    })
}
