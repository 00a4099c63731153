//! `auth enable`, `auth disable` and `auth status`, compatible with etcdctl.
//!
//! The `user` and `role` commands are in the submodules.

pub mod role;
pub mod user;

use clap::Subcommand;
use dipper_client::{Client, Error, ServerError};

use crate::{
    args::global::Global,
    failure::Failure,
    output::{Format, json, print_line},
};

#[derive(Debug, Subcommand)]
pub enum Auth {
    /// Enable authentication
    Enable,
    /// Disable authentication
    Disable,
    /// Show whether authentication is enabled
    Status,
}

impl Auth {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (output, client) = (global.output()?, global.client()?);
        match self {
            Self::Enable => {
                enable(&client).await?;
                print_line("Authentication Enabled")
            }
            Self::Disable => {
                client.auth_disable().await?;
                print_line("Authentication Disabled")
            }
            Self::Status => {
                output.require(Format::EXCEPT_FIELDS_AND_TABLE)?;
                let status = client.auth_status().await?;
                let (enabled, revision) = (status.enabled, status.auth_revision);
                let text = format!("Authentication Status: {enabled}\nAuthRevision: {revision}");
                output.reply(&status, |output| output.line(&text, &json::auth_status(&status)))
            }
        }
    }
}

/// Enables authentication. If that fails only because the `root` user lacks the `root` role, grants the role and
/// retries.
async fn enable(client: &Client) -> Result<(), Error> {
    match client.auth_enable().await {
        Err(error) if error.row() == Some(&ServerError::RootRoleNotExist) => {}
        other => return other.map(drop),
    }
    match client.role_add("root").await {
        Err(error) if error.row() != Some(&ServerError::RoleAlreadyExist) => return Err(error),
        _ => {}
    }
    client.user_grant_role("root", "root").await?;
    client.auth_enable().await.map(drop)
}
