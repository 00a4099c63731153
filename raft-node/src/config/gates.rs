//! `--feature-gates`: etcd's switches for optional behaviour.
//!
//! Only `InitialCorruptCheck` has an effect. The other gates are listed so that Dipper accepts and rejects the same
//! names as etcd.

use display::suggestion;

use super::{LogNote, values::switch};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
}

struct Gate {
    name: &'static str,
    stage: Stage,
    /// The reason why the gate has no effect in Dipper. Empty if the gate does have an effect.
    why: &'static str,
}

// A macro, so that rustfmt does not break the table's column alignment.
macro_rules! gates {
    ($($name:literal $stage:ident $why:expr;)*) => {
        &[$(Gate { name: $name, stage: Stage::$stage, why: $why }),*]
    };
}

const LEASES: &str = "leases longer than 5 minutes always have checkpoints";

const GATES: &[Gate] = gates! {
    "CompactHashCheck" Alpha "members compare state hashes continuously, independent of compaction";
    "FastLeaseKeepAlive" Beta "lease renewals always take the fast path";
    "InitialCorruptCheck" Alpha "";
    "LeaseCheckpoint" Alpha LEASES;
    "LeaseCheckpointPersist" Alpha LEASES;
    "PriorityRequest" Alpha "requests are processed in arrival order";
    "SetMemberLocalAddr" Alpha "the OS chooses the source address of peer connections";
    "StopGRPCServiceOnDefrag" Alpha "there is nothing to defragment";
    "TxnModeWriteWithSharedBuffer" Beta "transactions are applied sequentially";
};

/// The gate settings, in the order given.
#[derive(Debug, PartialEq, Eq)]
pub struct Gates(Vec<(String, bool)>);

/// Parses `A=true,B=false`. `AllAlpha` and `AllBeta` set all gates of a stage.
pub fn read(text: &str) -> Result<Gates, String> {
    let mut settings = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, value) = part
            .split_once('=')
            .ok_or_else(|| format!("missing bool value for {part}: {part}=true or {part}=false is needed"))?;
        let name = name.trim();
        let known = GATES.iter().map(|gate| gate.name).chain(["AllAlpha", "AllBeta"]);
        if !known.clone().any(|known| known == name) {
            return Err(format!("unrecognized feature gate: {name}{}", suggestion(name, known)));
        }
        let is_on = switch(value.trim()).map_err(|why| format!("{name}: {why}"))?;
        settings.push((name.to_owned(), is_on));
    }
    let gates = Gates(settings);
    if gates.is_on("LeaseCheckpointPersist") && !gates.is_on("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".to_owned(),
        );
    }
    Ok(gates)
}

impl Gates {
    /// Returns whether a gate is enabled. The gate's own setting takes precedence over `AllAlpha` and `AllBeta`, which
    /// take precedence over the default.
    pub fn is_on(&self, name: &str) -> bool {
        let stage = GATES.iter().find(|gate| gate.name == name).map(|gate| gate.stage);
        let all = match stage {
            Some(Stage::Beta) => "AllBeta",
            _ => "AllAlpha",
        };
        let setting_of = |name: &str| {
            self.0
                .iter()
                .rev()
                .find(|(gate_name, _)| gate_name == name)
                .map(|(_, is_on)| *is_on)
        };
        setting_of(name)
            .or_else(|| setting_of(all))
            .unwrap_or(stage == Some(Stage::Beta))
    }

    /// Returns a log note for each gate that was set but has no effect.
    pub fn notes(&self) -> impl Iterator<Item = LogNote> {
        let named = |gate: &&Gate| !gate.why.is_empty() && self.0.iter().any(|(name, _)| name == gate.name);
        GATES.iter().filter(named).map(|gate| LogNote::NoEffect {
            origin: format!("--feature-gates: {}", gate.name),
            why: gate.why,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_gate_setting_overrides_all_alpha_and_all_beta() {
        for (text, is_on) in [
            ("", false),
            ("LeaseCheckpoint=true", false),
            ("PriorityRequest=true, InitialCorruptCheck=true", true),
            ("InitialCorruptCheck=true,InitialCorruptCheck=false", false),
            ("AllAlpha=true", true),
            ("InitialCorruptCheck=false,AllAlpha=true", false),
            ("AllBeta=true", false),
        ] {
            assert_eq!(
                read(text).map(|gates| gates.is_on("InitialCorruptCheck")),
                Ok(is_on),
                "{text}"
            );
        }
        assert!(read("").unwrap().is_on("FastLeaseKeepAlive"));
        assert!(!read("AllBeta=false").unwrap().is_on("FastLeaseKeepAlive"));
    }

    #[test]
    fn invalid_gates_are_rejected_as_in_etcd() {
        for (text, why) in [
            (
                "InitialCorruptChek=true",
                "unrecognized feature gate: InitialCorruptChek; did you mean InitialCorruptCheck?",
            ),
            ("PriorityRequest", "missing bool value for PriorityRequest"),
            ("PriorityRequest=maybe", "PriorityRequest: true or false is needed"),
            (
                "LeaseCheckpointPersist=true",
                "requires enabling feature gate LeaseCheckpoint",
            ),
        ] {
            let refused = read(text).unwrap_err();
            assert!(refused.contains(why), "{text}: {refused}");
        }
    }

    #[test]
    fn setting_a_feature_gate_that_has_no_effect_is_logged() {
        let gates = read("LeaseCheckpoint=true,InitialCorruptCheck=true").unwrap();
        let notes: Vec<_> = gates.notes().collect();
        let wanted = LogNote::NoEffect {
            origin: "--feature-gates: LeaseCheckpoint".to_owned(),
            why: LEASES,
        };
        assert_eq!(notes, [wanted]);
    }
}
