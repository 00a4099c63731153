//! `lease grant`, `revoke`, `timetolive`, `list` and `keep-alive`. Lease IDs are hexadecimal, except in JSON output,
//! where they are decimal.

use clap::{Args, Subcommand};
use dipper_client::{
    Client, Error, KeepAliveState, ServerError,
    etcdserverpb::{LeaseKeepAliveResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse},
};

use crate::{
    args::{global::Global, parse::parse_i64, program::print_remark},
    failure::{Cause, Exit, Failure, explain},
    output::{Fields, Format, Output, json, print_done, print_line},
    support::obstacles,
};

#[derive(Debug, Subcommand)]
pub enum Lease {
    /// Create a lease
    Grant(Grant),
    /// Revoke a lease and delete its keys
    Revoke(Id),
    /// Show a lease's remaining TTL
    Timetolive(TimeToLive),
    /// List all active leases
    List,
    /// Renew a lease until interrupted
    KeepAlive(KeepAlive),
}

#[derive(Debug, Args)]
pub struct Grant {
    /// TTL in seconds
    args: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Id {
    /// Lease ID in hexadecimal
    args: Vec<String>,
}

#[derive(Debug, Args)]
pub struct TimeToLive {
    #[command(flatten)]
    id: Id,
    /// Get keys attached to this lease
    #[arg(long)]
    keys: bool,
}

#[derive(Debug, Args)]
pub struct KeepAlive {
    #[command(flatten)]
    id: Id,
    /// Renew the lease once and exit
    #[arg(long)]
    once: bool,
}

impl Lease {
    pub async fn run(self, global: &Global) -> Result<(), Failure> {
        let output = global.output()?.require(Format::EXCEPT_TABLE)?;
        match self {
            Self::Grant(grant) => grant.run(global, output).await,
            Self::Revoke(id) => revoke(&id, global, output).await,
            Self::Timetolive(time_to_live) => time_to_live.run(global, output).await,
            Self::List => list(global, output).await,
            Self::KeepAlive(keep_alive) => keep_alive.run(global, output).await,
        }
    }
}

impl Id {
    fn parse(&self, usage: &str) -> Result<i64, Failure> {
        let [id] = self.args.as_slice() else {
            return Err(Failure::arguments(usage));
        };
        parse_i64(id, 16)
            .map_err(|error| Failure::arguments(format!("bad lease ID arg ({error}), expecting ID in Hex")))
    }
}

impl Grant {
    async fn run(&self, global: &Global, output: Output) -> Result<(), Failure> {
        let [ttl] = self.args.as_slice() else {
            return Err(Failure::arguments("lease grant command needs TTL argument"));
        };
        let ttl = parse_i64(ttl, 10).map_err(|error| Failure::arguments(format!("bad TTL ({error})")))?;
        let granted = global
            .client()?
            .lease_grant(ttl)
            .await
            .map_err(|error| failed("grant", &error))?;
        let json = json::Object::new()
            .header_fields(granted.header.as_ref())
            .raw("ID", granted.id)
            .raw("TTL", granted.ttl)
            .raw("Error", json::string(&granted.error))
            .end();
        let text = format!("lease {:016x} granted with TTL({}s)", granted.id, granted.ttl);
        output.response(
            &granted,
            |fields| lease_fields(fields.header(granted.header.as_ref()), granted.id, granted.ttl),
            |output| output.line(&text, &json),
        )
    }
}

fn lease_fields(fields: Fields, id: i64, ttl: i64) -> Fields {
    fields.lease("ID", id).raw("TTL", ttl)
}

fn failed(what: &str, error: &Error) -> Failure {
    Failure::new(Exit::Error, format!("failed to {what} lease ({})", explain(error))).with_cause(Cause::of(error))
}

fn bad_connection(error: &Error) -> Failure {
    Failure::new(Exit::BadConnection, explain(error)).with_cause(Cause::of(error))
}

async fn revoke(id: &Id, global: &Global, output: Output) -> Result<(), Failure> {
    let id = id.parse("lease revoke command needs 1 argument")?;
    let revoked = global
        .client()?
        .lease_revoke(id)
        .await
        .map_err(|error| failed("revoke", &error))?;
    print_done(
        output,
        &format!("lease {id:016x} revoked"),
        &revoked,
        revoked.header.as_ref(),
    )
}

impl TimeToLive {
    async fn run(&self, global: &Global, output: Output) -> Result<(), Failure> {
        let id = self.id.parse("lease timetolive command needs lease ID as argument")?;
        let request = LeaseTimeToLiveRequest { id, keys: self.keys };
        let client = global.client()?;
        let response = client
            .lease_time_to_live(request)
            .await
            .map_err(|error| bad_connection(&error))?;
        refuse_if_moved(&client).await?;
        let fields = |fields: Fields| {
            lease_fields(fields.header(response.header.as_ref()), response.id, response.ttl)
                .raw("GrantedTTL", response.granted_ttl)
                .each(&response.keys, |fields, key| fields.quoted("Key", key))
        };
        output.response(&response, fields, |output| {
            output.line(&self.line(&response), &time_to_live_json(&response))
        })
    }

    fn line(&self, response: &LeaseTimeToLiveResponse) -> String {
        let (id, granted, ttl) = (response.id, response.granted_ttl, response.ttl);
        if granted == 0 && ttl == -1 {
            return format!("lease {id:016x} already expired");
        }
        let keys: Vec<_> = response.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        let keys = if self.keys {
            format!(", attached keys([{}])", keys.join(" "))
        } else {
            String::new()
        };
        format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s){keys}")
    }
}

fn time_to_live_json(response: &LeaseTimeToLiveResponse) -> String {
    let keys: Vec<_> = response.keys.iter().map(|key| json::base64(key)).collect();
    // Print `null` for an empty list, as etcdctl does: Go encodes a nil slice as `null` and never omits `keys`.
    let keys = if keys.is_empty() {
        "null".to_owned()
    } else {
        json::array(&keys)
    };
    json::Object::new()
        .header_fields(response.header.as_ref())
        .raw("id", response.id)
        .raw("ttl", response.ttl)
        .raw("granted-ttl", response.granted_ttl)
        .raw("keys", keys)
        .end()
}

async fn refuse_if_moved(client: &Client) -> Result<(), Failure> {
    if obstacles::is_moved(client).await {
        return Err(Failure::new(Exit::Error, obstacles::MOVED));
    }
    Ok(())
}

async fn list(global: &Global, output: Output) -> Result<(), Failure> {
    let client = global.client()?;
    // A member lists the leases that it has seen, so make it catch up first.
    client.member_list().await.map_err(|error| bad_connection(&error))?;
    let list = client.lease_list().await.map_err(|error| bad_connection(&error))?;
    refuse_if_moved(&client).await?;
    let count = list.leases.len();
    let ids: Vec<_> = list.leases.iter().map(|lease| format!("\n{:016x}", lease.id)).collect();
    let leases: Vec<_> = list
        .leases
        .iter()
        .map(|lease| json::Object::new().raw("id", lease.id).end())
        .collect();
    let json = json::Object::new()
        .header_fields(list.header.as_ref())
        .raw("leases", json::array(&leases))
        .end();
    let fields = |fields: Fields| {
        let fields = fields.header(list.header.as_ref());
        fields.each(&list.leases, |fields, lease| fields.lease("ID", lease.id))
    };
    let text = format!("found {count} leases{}", ids.concat());
    output.response(&list, fields, |output| output.line(&text, &json))
}

impl KeepAlive {
    async fn run(&self, global: &Global, output: Output) -> Result<(), Failure> {
        let id = self.id.parse("lease keep-alive command needs lease ID as argument")?;
        let client = global.client()?;
        if self.once {
            let response = client
                .lease_keep_alive_once(id)
                .await
                .map_err(|error| bad_connection(&error))?;
            return print_renewal(&response, output);
        }
        let mut keep_alive = client.lease_keep_alive(id);
        let mut has_renewed = false;
        while let Some(state) = keep_alive.changed().await {
            match state {
                KeepAliveState::Starting => {}
                KeepAliveState::Alive(response) => {
                    has_renewed = true;
                    print_renewal(&response, output)?;
                }
                KeepAliveState::Lost(error) => {
                    let is_gone = error.row() == Some(&ServerError::LeaseNotFound);
                    // Without a first response the TTL is unknown, so nothing suggests that the lease has expired.
                    if !has_renewed && !is_gone {
                        return Err(bad_connection(&error));
                    }
                    // The line below is only for the simple format, and blames the lease for every error.
                    if output.format != Format::Simple || !is_gone {
                        print_remark(&format!("Stopped renewing lease {id:016x}: {}", explain(&error)));
                    }
                    break;
                }
            }
        }
        keep_alive.close().await;
        if output.format == Format::Simple {
            print_line(&format!("lease {id:016x} expired or revoked."))?;
        }
        Ok(())
    }
}

fn print_renewal(response: &LeaseKeepAliveResponse, output: Output) -> Result<(), Failure> {
    let json = json::Object::new()
        .header_fields(response.header.as_ref())
        .raw("ID", response.id)
        .raw("TTL", response.ttl)
        .end();
    let text = format!("lease {:016x} keepalived with TTL({})", response.id, response.ttl);
    output.response(
        response,
        |fields| lease_fields(fields.header(response.header.as_ref()), response.id, response.ttl),
        |output| output.line(&text, &json),
    )
}
