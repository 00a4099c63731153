//! Applies changes to users, roles and the authentication setting. The rules are in `auth::change`.

use crate::{
    engine::Engine,
    format::state::header,
    store::{apply::response::Response, writer::Writer},
};
use proto::{Error, node::ChangeAuth};
use std::sync::Arc;

/// Applies a change and writes the records that it modifies.
pub(super) fn change<E: Engine>(writer: &mut Writer<'_, E>, request: &ChangeAuth) -> Result<Response, Error> {
    let change = request.change.as_ref();
    let change = change.expect("a change of users was written by a newer dipper: this build does not know its kind");
    let (after, differences) = writer.registry.auth.changed(change)?;
    for (row, old, new) in differences {
        if let Some(old) = old {
            writer.remove_hashed(row.clone(), &old);
        }
        if let Some(new) = new {
            writer.set_hashed(row, new);
        }
    }
    writer.registry.auth = Arc::new(after);
    Ok(Response::ChangeAuth(header(writer.revision())))
}
