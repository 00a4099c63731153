//! Applies changes to users, roles and the authentication setting. The rules are in `auth::change`.

use crate::{
    auth::{Auth, Difference, Principal},
    engine::Engine,
    format::state::header,
    store::{apply::response::Response, writer::Writer},
};
use proto::{
    Error,
    node::{ChangeAuth, CopiedUsers, EnableAuth, RestoreUsers, change_auth::Change},
};
use std::sync::Arc;

/// Applies a change and writes the records that it modifies.
pub(super) fn change<E: Engine>(writer: &mut Writer<'_, E>, request: &ChangeAuth) -> Result<Response, Error> {
    let change = request.change.as_ref();
    let change = change.expect("a change of users was written by a newer dipper: this build does not know its kind");
    let changed = writer.registry.auth.changed(change)?;
    store(writer, changed);
    Ok(Response::ChangeAuth(header(writer.revision())))
}

/// Sets and removes whole users and roles, for a restore.
pub(super) fn replace<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &RestoreUsers,
    principal: &Principal,
) -> Result<(), Error> {
    let replaced = writer.registry.auth.replaced(request, principal, writer.revision())?;
    store(writer, replaced);
    Ok(())
}

/// Like [`replace`], and then enables authentication if `enable` is set. Changes nothing if either fails.
pub(super) fn replace_and_enable<E: Engine>(
    writer: &mut Writer<'_, E>,
    request: &RestoreUsers,
    enable: Option<&EnableAuth>,
    principal: &Principal,
) -> Result<(), Error> {
    let replaced = writer.registry.auth.replaced(request, principal, writer.revision())?;
    let enabled = enable.map(|enable| replaced.0.changed(&Change::Enable(enable.clone())));
    let enabled = enabled.transpose()?;
    store(writer, replaced);
    if let Some(enabled) = enabled {
        store(writer, enabled);
    }
    Ok(())
}

/// Replaces all users, roles and auth settings with those of a standby's source.
pub(super) fn copy<E: Engine>(writer: &mut Writer<'_, E>, copy: &CopiedUsers) -> Result<(), Error> {
    let copied = writer.registry.auth.copied(copy)?;
    store(writer, copied);
    Ok(())
}

/// Raises the auth revision along with the store's revision.
pub(super) fn raise<E: Engine>(writer: &mut Writer<'_, E>) {
    let raised = writer.registry.auth.raised_to(writer.revision());
    store(writer, raised);
}

fn store<E: Engine>(writer: &mut Writer<'_, E>, (after, differences): (Auth, Vec<Difference>)) {
    for (row, old, new) in differences {
        if let Some(old) = old {
            writer.remove_hashed(row.clone(), &old);
        }
        if let Some(new) = new {
            writer.set_hashed(row, new);
        }
    }
    writer.registry.auth = Arc::new(after);
}
