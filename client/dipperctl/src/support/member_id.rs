//! Resolves an argument that is a member's ID or name.

use crate::{
    args::{global::Global, parse::parse_u64, program},
    failure::Failure,
};

/// Length from which a hexadecimal argument is an ID without a lookup. A shorter one may be a name, such as `db1`.
const ID_DIGITS_MIN: usize = 12;

/// Returns the ID of the member `wanted`. `describe` turns Go's parse error into etcdctl's message.
pub async fn member_id(global: &Global, wanted: &str, describe: fn(String) -> String) -> Result<u64, Failure> {
    let parsed = parse_u64(wanted, 16).map_err(describe);
    // An empty argument must not select an unstarted member, which has no name.
    if wanted.is_empty() || program::etcd_name().is_some() || (parsed.is_ok() && wanted.len() >= ID_DIGITS_MIN) {
        return parsed.map_err(Failure::arguments);
    }
    let mut members = global.client()?.member_list().await?.members;
    members.retain(|member| member.name == wanted || parsed == Ok(member.id));
    let advice = "`dipperctl member list` shows the names and IDs";
    let id = match &members[..] {
        [member] => Ok(member.id),
        [] => parsed.map_err(|why| format!("{why}\nNo member is named {wanted:?}; {advice}")),
        _ => Err(format!("several members are named {wanted:?}. Use an ID; {advice}")),
    };
    id.map_err(Failure::arguments)
}
