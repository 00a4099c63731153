//! `downgrade`: moves an etcd cluster back to the previous minor version. A Dipper cluster rejects these requests.

use clap::Subcommand;
use dipper_client::etcdserverpb::downgrade_request::DowngradeAction;

use crate::{
    args::global::Global,
    failure::Failure,
    output::{Format, json},
};

#[derive(Debug, Subcommand)]
pub enum Downgrade {
    /// Check whether the cluster can be downgraded to a version
    Validate {
        /// Target version, such as 3.6
        args: Vec<String>,
    },
    /// Start a downgrade, so that members can be replaced with the target version
    Enable {
        /// Target version, such as 3.6
        args: Vec<String>,
    },
    /// Cancel the ongoing downgrade
    Cancel,
}

impl Downgrade {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (action, name, version) = match self {
            Self::Validate { args } => (DowngradeAction::Validate, "validate", target(args)?),
            Self::Enable { args } => (DowngradeAction::Enable, "enable", target(args)?),
            Self::Cancel => (DowngradeAction::Cancel, "cancel", String::new()),
        };
        let output = global.output()?.require(Format::EXCEPT_FIELDS_AND_TABLE)?;
        let reply = global.client()?.downgrade(action, version).await?;
        let text = format!("Downgrade {name} success, cluster version {}", reply.version);
        let json = json::Object::new()
            .header(reply.header.as_ref())
            .text("version", &reply.version)
            .end();
        output.reply(&reply, |output| output.line(&text, &json))
    }
}

fn target(args: Vec<String>) -> Result<String, Failure> {
    let mut args = args.into_iter();
    match (args.next(), args.next()) {
        (Some(version), None) if !version.is_empty() => Ok(version),
        (Some(_), None) => Err(Failure::arguments("target version not provided")),
        (None, _) => Err(Failure::arguments("TARGET_VERSION not provided")),
        _ => Err(Failure::arguments("too many arguments")),
    }
}
