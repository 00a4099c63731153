//! Evaluates the compares of a transaction, following etcd's rules for missing keys and malformed operands.

use crate::{
    format::record::{Record, StoredRecord},
    history::{self, HistoricalRows, values},
    mutants,
    read::range::{self, At},
};
use bytes::Bytes;
use proto::{
    KeyRange,
    etcdserverpb::{
        Compare,
        compare::{CompareResult, CompareTarget, TargetUnion},
    },
};
use std::cmp::Ordering;

/// A function that returns the latest record of a key. It may omit the value.
pub(super) type Latest<'a> = dyn Fn(&[u8]) -> Option<Record> + 'a;

/// Returns whether every key in the range of `compare` satisfies the comparison. A range without keys is treated as one
/// missing key. Comparing the value of a missing key is false for every operator.
pub(super) fn holds<R: HistoricalRows>(rows: &R, latest: &Latest<'_>, compare: &Compare) -> bool {
    let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
    let has_no_value = compare.target == CompareTarget::Value as i32 && !mutants::is("value-compare-missing");
    let missing = || !has_no_value && satisfies(compare, None);
    let compared = |record: StoredRecord| {
        if compare.target == CompareTarget::Value as i32 {
            values::load(rows, record)
        } else {
            record.with(Bytes::new())
        }
    };
    if let KeyRange::Key(key) = &range {
        let record = if compare.target == CompareTarget::Value as i32 {
            history::latest(rows, key).map(compared)
        } else {
            latest(key)
        };
        return record.map_or_else(missing, |record| satisfies(compare, Some(&record)));
    }
    if range.is_empty() {
        return missing();
    }
    let end = range.to();
    let mut is_missing = true;
    for live in range::scan(rows, range.from(), end.as_deref(), At::Latest) {
        is_missing = false;
        if !live.is_ok_and(|(_, record)| satisfies(compare, Some(&compared(record)))) {
            return false;
        }
    }
    if is_missing { missing() } else { true }
}

/// Returns whether `record` satisfies `compare`. All fields of a missing record count as zero. As in etcd, an operand
/// whose type does not match the target counts as zero, and an unknown operator yields true.
fn satisfies(compare: &Compare, record: Option<&Record>) -> bool {
    let number = |value: fn(&Record) -> i64| record.map_or(0, value);
    let union = compare.target_union.as_ref();
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => {
            number(|record| record.version).cmp(&wanted(union, |u| matches!(u, TargetUnion::Version(_))))
        }
        Ok(CompareTarget::Create) => {
            number(|record| record.create_revision).cmp(&wanted(union, |u| matches!(u, TargetUnion::CreateRevision(_))))
        }
        Ok(CompareTarget::Mod) => {
            number(|record| record.modified.main).cmp(&wanted(union, |u| matches!(u, TargetUnion::ModRevision(_))))
        }
        Ok(CompareTarget::Lease) => {
            number(|record| record.lease).cmp(&wanted(union, |u| matches!(u, TargetUnion::Lease(_))))
        }
        Ok(CompareTarget::Value) => {
            let wanted = if let Some(TargetUnion::Value(value)) = union {
                value.as_ref()
            } else {
                &[]
            };
            record.map_or(&[][..], |record| &record.value).cmp(wanted)
        }
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

fn wanted(union: Option<&TargetUnion>, is_kind: impl Fn(&TargetUnion) -> bool) -> i64 {
    match union.filter(|union| is_kind(union)) {
        Some(
            TargetUnion::Version(number)
            | TargetUnion::CreateRevision(number)
            | TargetUnion::ModRevision(number)
            | TargetUnion::Lease(number),
        ) => *number,
        _ => 0,
    }
}
