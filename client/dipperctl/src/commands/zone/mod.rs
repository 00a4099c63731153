//! `zone list`, `prefer`, `drain` and `undrain`.
//!
//! `drain` checks the cluster and waits for the zone to empty; `report` prints the zones. These commands send only the
//! zone RPCs, which a drained member still serves.

mod drain;
mod report;
mod request;

use std::time::Duration;

use clap::Subcommand;
use dipper_client::Client;

use self::request::{explain, list};
use crate::{
    args::{
        global::Global,
        parse::{duration, items},
    },
    failure::Failure,
    output::{Format, Output, print_note},
};

#[derive(Debug, Subcommand)]
pub enum Zone {
    /// List the zones with their members, and show which are preferred or drained
    List {
        /// Linearizable(l) or Serializable(s)
        #[arg(long, default_value = "l", value_parser = ["l", "s"])]
        consistency: String,
    },
    /// Choose the zones in which the leader should be
    Prefer {
        /// Zones, best first
        #[arg(value_name = "ZONE", value_delimiter = ',', required_unless_present = "none")]
        zones: Vec<String>,
        /// Remove the preference
        #[arg(long, conflicts_with = "zones")]
        none: bool,
    },
    /// Move the leader and the clients out of a zone, and wait until they have left
    Drain {
        /// Zone to drain
        zone: String,
        /// How long to wait; the zone stays drained after a timeout
        #[arg(long, default_value = "2m", value_parser = duration)]
        timeout: Duration,
        /// Drain even if voters in other zones are down
        #[arg(long)]
        force: bool,
    },
    /// Let a drained zone serve clients and hold the leader again
    Undrain {
        /// Zone to put back into service
        zone: String,
    },
}

impl Zone {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let (output, client) = (global.output()?, global.client()?);
        if !matches!(self, Self::List { .. }) {
            output.require(Format::EXCEPT_TABLE)?;
        }
        match self {
            Self::List { consistency } => report::list(output, &list(&client, consistency == "l").await?),
            Self::Prefer { zones, none } => match &items(&zones)[..] {
                [] if !none => Err(Failure::arguments(
                    "no zone is named. To remove the preference, use --none",
                )),
                zones => prefer(&client, output, zones).await,
            },
            Self::Drain { zone, timeout, force } => {
                let options = drain::Options { timeout, force };
                drain::run(global, client, &zone, options).await
            }
            Self::Undrain { zone } => match client.zone_undrain(&zone).await {
                Ok(zones) => report::change(output, &zones, &format!("Zone {zone} is in service")),
                Err(error) => Err(explain(&client, error, &[zone]).await),
            },
        }
    }
}

async fn prefer(client: &Client, output: Output, wanted: &[String]) -> Result<(), Failure> {
    let zones = match client.zone_prefer(wanted).await {
        Ok(zones) => zones,
        Err(error) => return Err(explain(client, error, wanted).await),
    };
    for zone in &zones.preferred {
        if zones.drained.contains(zone) {
            print_note(&format!(
                "Warning: zone {zone} is drained, so the leader avoids it until 'dipperctl zone undrain {zone}'"
            ));
        } else if !zones.members.iter().any(|one| one.zone == *zone && !one.is_learner) {
            print_note(&format!("Warning: zone {zone} has only learners, which cannot lead"));
        }
    }
    let text = match &zones.preferred[..] {
        [] => "No zone is preferred for the leader".to_owned(),
        preferred => format!("Preferred leader zones: {}", preferred.join(", ")),
    };
    report::change(output, &zones, &text)
}
