//! Refuses a fill that would lock this command out of the destination, or leave the destination unprotected.
//!
//! The destination takes the source's users and passwords, and its authentication setting.
//!
//! | source | destination | requirement |
//! |---|---|---|
//! | disabled | disabled | none |
//! | disabled | enabled | refused |
//! | enabled | either | the `--dest-*` credentials are those of a user with the source's root role |

use dipper_client::{Client, Error, ServerError, restore::RestoreStatusResponse};
use kv::{Auth, auth::ROOT};

use crate::{
    copy::users::{auth_state, would_disable_auth},
    failure::Failure,
    frontend::Site,
    retry::retry,
};

/// Checks the credentials in `destination` by asking the running `source`.
pub async fn check_cluster(
    destination: &impl Site,
    status: &RestoreStatusResponse,
    source: &Client,
) -> Result<(), Failure> {
    if !auth_state(source, None).await?.is_enabled {
        return check_disabled(destination).await;
    }
    let (name, password) = caller(destination, status)?;
    let is_admitted = async |source: &Client| -> Result<bool, Error> {
        if let Some(password) = &password {
            source.authenticate(&name, password).await?;
        }
        Ok(source.user_get(&name).await?.roles.iter().any(|role| role == ROOT))
    };
    match retry(source, is_admitted).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(locked_out(&name)),
        Err(error) if matches!(error.row(), Some(ServerError::AuthFailed | ServerError::UserNotFound)) => {
            Err(locked_out(&name))
        }
        Err(error) => Err(error.into()),
    }
}

/// Checks the credentials in `destination` against the users that it is about to get.
pub async fn check_users(destination: &impl Site, status: &RestoreStatusResponse, users: &Auth) -> Result<(), Failure> {
    if !users.is_enabled() {
        return check_disabled(destination).await;
    }
    let (name, password) = caller(destination, status)?;
    let is_admitted = users.user(name.as_bytes()).is_some_and(|user| {
        let hash = user.password().and_then(|hash| str::from_utf8(hash).ok());
        let is_correct = |password| hash.is_some_and(|hash| bcrypt::verify(password, hash).unwrap_or(false));
        user.is_root() && password.is_none_or(is_correct)
    });
    if is_admitted { Ok(()) } else { Err(locked_out(&name)) }
}

async fn check_disabled(destination: &impl Site) -> Result<(), Failure> {
    if retry(&destination.client()?, Client::auth_status).await?.enabled {
        return Err(would_disable_auth());
    }
    Ok(())
}

/// Returns the user as whom the destination will see this command, and the password unless a certificate names it.
fn caller(destination: &impl Site, status: &RestoreStatusResponse) -> Result<(String, Option<String>), Failure> {
    if let Some((name, password)) = destination.login()? {
        return Ok((name.to_owned(), Some(password.to_owned())));
    }
    if status.certificate_user.is_empty() {
        let text = "the source has authentication enabled, and the destination will take its users. Add --dest-user \
                    with a root user of the source, or that user's --dest-cert if the destination has --client-cert-auth";
        return Err(Failure::refused(text));
    }
    Ok((String::from_utf8_lossy(&status.certificate_user).into_owned(), None))
}

fn locked_out(name: &str) -> Failure {
    let text = format!(
        "the destination will take the source's users, which would lock this command out: there, the user {name:?} has \
         another password or no root role. Use a root user of the source in the --dest-* flags. If the destination has \
         authentication enabled, first give it that user and password"
    );
    Failure::refused(text)
}
