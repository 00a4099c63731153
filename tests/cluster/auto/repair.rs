//! Replacing a member whose disk is lost or damaged.

use super::*;

impl Fleet {
    fn flip_bit_in(&self, i: usize, file: &str) {
        let file = self.cluster.member(i).data_dir.join(file);
        files::flip_bit(&file, fs::metadata(&file).unwrap().len() - 3);
    }
}

#[test]
fn wiped_first_member_replaces_itself_through_a_learner() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let (writers, (cluster_id, old)) = (fleet.write_through(&[1, 2]), fleet.ids(0).unwrap());
    fleet.wipe(0);
    fleet.cluster.restart(0);
    fleet.await_replaced(0, old);
    assert_eq!(fleet.ids(0).unwrap().0, cluster_id);
    fleet.await_step("join");
    fleet.assert_has_all(0, writers);
}

#[test]
fn damaged_member_is_repaired_immediately_and_then_with_a_backoff() {
    let mut fleet = Fleet::start(3, 3, &["--election-timeout=3000"]);
    let (writers, (_, old)) = (fleet.write_through(&[0]), fleet.ids(2).unwrap());
    fleet.cluster.kill(2);
    fleet.flip_bit_in(2, "raft/CURRENT");
    fleet.cluster.restart(2);
    fleet.await_replaced(2, old);
    for step in ["remove_damaged", "set_aside", "add", "promote"] {
        fleet.await_step(step);
    }
    assert!(fleet.cluster.member(2).data_dir.join("set-aside/raft/CURRENT").exists());
    fleet.assert_has_all(2, writers);

    // This time the member cannot even read its ID.
    fleet.cluster.kill(2);
    fleet.flip_bit_in(2, "FORMAT");
    fleet.cluster.restart(2);
    fleet.await_log(2, "this repair waits 30 s");
    assert!(fleet.cluster.member(2).data_dir.join("kv").exists());
    assert_eq!(fleet.probe(2, "/livez"), 200);
}

#[test]
fn damaged_member_keeps_its_data_while_the_others_have_no_quorum() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let old = fleet.ids(2).unwrap().1;
    fleet.cluster.kill(1);
    fleet.cluster.kill(2);
    fleet.flip_bit_in(2, "PEERS");
    fleet.cluster.restart(2);
    fleet.await_log(2, "the leader has not removed it yet");
    fleet.until("member 0 has no leader", |fleet| {
        fleet.rpc(0).status().unwrap().leader == 0
    });
    assert!(fleet.cluster.member(2).data_dir.join("kv").exists());
    fleet.cluster.restart(1);
    fleet.await_replaced(2, old);
}

#[test]
fn declared_member_that_an_operator_removes_is_rebuilt() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let (old, pid) = (fleet.ids(1).unwrap().1, fleet.cluster.pid(1));
    // A new cluster refuses to remove a healthy member for its first 5 s.
    fleet.until("the removal", |fleet| {
        block_on(fleet.client(0).member_remove(old)).is_ok() || fleet.ids(1).is_none_or(|(_, id)| id != old)
    });
    fleet.await_replaced(1, old);
    assert_eq!(fleet.cluster.pid(1), pid);
}

#[test]
#[ignore = "make test-faults: waits for the check of all files"]
fn member_with_a_damaged_table_file_is_repaired() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let old = fleet.ids(2).unwrap().1;
    for key in 0..200u64 {
        let value: Vec<u8> = (0..128)
            .flat_map(|part| replica::mix(key * 128 + part).to_le_bytes())
            .collect();
        fleet.until("a put", |fleet| fleet.rpc(2).put(&key.to_be_bytes(), &value).is_ok());
    }
    assert!(fleet.cluster.stop(2, WITHIN).success());
    let state = fleet.cluster.member(2).data_dir.join("kv");
    let tables = files::files_below(&state).into_iter().map(|file| state.join(file));
    let tables = tables.filter(|file| file.extension().is_some_and(|extension| extension == "sst"));
    for table in tables.filter(|table| fs::metadata(table).unwrap().len() > 100_000) {
        files::flip_bit(&table, 50_000);
    }
    fleet.cluster.restart(2);
    // A read that finds the damage aborts the process, and a service manager then restarts it. The check of all files
    // restarts the process itself.
    let (deadline, mut restarts) = (Instant::now() + WITHIN, 0);
    while fleet.ids(2).is_none_or(|(_, id)| id == old) {
        if fleet.cluster.member_mut(2).exited().is_some() {
            restarts += 1;
            fleet.cluster.restart(2);
        }
        assert!(Instant::now() < deadline && restarts <= 1, "{restarts} restarts");
        std::thread::sleep(Duration::from_millis(100));
    }
    fleet.await_whole(3);
}

#[test]
#[ignore = "make test-faults: runs a build with an injected bug"]
fn member_named_by_the_corrupt_alarm_is_repaired_and_the_alarm_is_cleared() {
    let mut fleet = Fleet::prepare(3, 3, &[]);
    let (last, mutant) = (fleet.cluster.member_mut(2), Kind::Mutant("unordered-apply"));
    (last.binary, last.variables) = (mutant.binary(), mutant.variables());
    fleet.cluster.start_all();
    let (old, client) = (fleet.ids(2).unwrap().1, fleet.client(0));
    for _ in 0..3 {
        let lease = block_on(client.lease_grant(60)).unwrap().id;
        for key in 0..5 {
            block_on(client.put(format!("leased/{key}"), "value").lease(lease).send()).unwrap();
        }
        block_on(client.lease_revoke(lease)).unwrap();
    }
    fleet.await_replaced(2, old);
    assert!(fleet.cluster.member(2).log_text().contains("alarm CORRUPT"));
    fleet.await_step("disarm");
    assert_eq!(block_on(client.alarms()).unwrap().alarms, []);
}

#[test]
fn force_flag_does_not_keep_a_damaged_member_from_being_repaired() {
    let mut fleet = Fleet::start(3, 3, &[]);
    let old = fleet.ids(0).unwrap().1;
    fleet.cluster.kill(0);
    fs::write(
        fleet.cluster.member(0).data_dir.join("raft/CURRENT"),
        "MANIFEST-999999\n",
    )
    .unwrap();
    let arguments = &mut fleet.cluster.member_mut(0).arguments;
    arguments.push("--force-new-cluster".to_owned());
    fleet.cluster.restart(0);
    fleet.await_replaced(0, old);
    assert_eq!(fleet.dump(0), fleet.dump(1));
}
