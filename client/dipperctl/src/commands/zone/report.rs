//! Prints the zones in each output format.

use std::collections::BTreeSet;

use dipper_client::cluster::{ZoneListResponse, ZoneMember};

use crate::{
    failure::Failure,
    output::{Fields, Output, json, terminal::escape},
};

/// Prints one row per zone. The machine-readable formats print the response.
pub fn list(output: Output, zones: &ZoneListResponse) -> Result<(), Failure> {
    let headers = ["Zone", "Status", "Preference", "Voters", "Leader", "Members"];
    // A preferred or drained zone may have lost all its members.
    let names = zones.members.iter().map(|member| &member.zone);
    let names: BTreeSet<_> = names.chain(&zones.preferred).chain(&zones.drained).collect();
    let rows: Vec<_> = names.into_iter().map(|zone| row(zones, zone)).collect();
    output.response(
        zones,
        |fields| to_fields(fields, zones),
        |output| output.rows(&headers, &rows, &to_json(zones, output.hex)),
    )
}

/// Prints the confirmation `text` of a change. The machine-readable formats print the response.
pub fn change(output: Output, zones: &ZoneListResponse, text: &str) -> Result<(), Failure> {
    output.response(
        zones,
        |fields| to_fields(fields, zones),
        |output| output.line(text, &to_json(zones, output.hex)),
    )
}

/// Returns the zones that have members, sorted.
pub fn labels(zones: &ZoneListResponse) -> Vec<&str> {
    let labels: BTreeSet<_> = zones.members.iter().map(|member| member.zone.as_str()).collect();
    labels.into_iter().filter(|zone| !zone.is_empty()).collect()
}

/// Returns the member's name for a terminal, or its hexadecimal ID if it has no name yet.
pub fn name(member: &ZoneMember) -> String {
    if member.name.is_empty() {
        format!("{:x}", member.id)
    } else {
        escape(&member.name)
    }
}

fn row(zones: &ZoneListResponse, zone: &String) -> Vec<String> {
    let members = || zones.members.iter().filter(|member| member.zone == *zone);
    let preference = zones.preferred.iter().position(|preferred| preferred == zone);
    let leader = members().find(|member| member.id == zones.leader);
    let status = if zones.drained.contains(zone) {
        "drained"
    } else {
        "active"
    };
    vec![
        if zone.is_empty() { "(none)" } else { zone }.to_owned(),
        status.to_owned(),
        preference.map_or("-".to_owned(), |position| (position + 1).to_string()),
        members().filter(|member| !member.is_learner).count().to_string(),
        leader.map_or("-".to_owned(), name),
        members().map(name).collect::<Vec<_>>().join(","),
    ]
}

fn to_fields(fields: Fields, zones: &ZoneListResponse) -> Fields {
    let member = |fields: Fields, member: &ZoneMember| {
        fields
            .id("ID", member.id)
            .quoted("Name", &member.name)
            .quoted("Zone", &member.zone)
            .each(&member.client_ur_ls, |fields, url| fields.quoted("ClientURL", url))
            .raw("IsLearner", member.is_learner)
            .end_record()
    };
    fields
        .header(zones.header.as_ref())
        .id("Leader", zones.leader)
        .list("Preferred", &zones.preferred)
        .list("Drained", &zones.drained)
        .each(&zones.members, member)
}

fn to_json(zones: &ZoneListResponse, hex: bool) -> String {
    let strings = |texts: &[String]| texts.iter().map(|text| json::string(text)).collect::<Vec<_>>();
    let member = |member: &ZoneMember| {
        json::Object::new()
            .id("ID", member.id, hex)
            .text("name", &member.name)
            .text("zone", &member.zone)
            .list("clientURLs", &strings(&member.client_ur_ls))
            .number("isLearner", member.is_learner)
            .end()
    };
    let header = zones.header.as_ref();
    json::Object::new()
        .some(
            "header",
            header.map(|header| json::Object::new().header_with_ids(header, hex).end()),
        )
        .list("members", &zones.members.iter().map(member).collect::<Vec<_>>())
        .list("preferred", &strings(&zones.preferred))
        .list("drained", &strings(&zones.drained))
        .id("leader", zones.leader, hex)
        .end()
}
