"""The judge finds each kind of fault when it is put in on purpose, and none in a sound history."""

import dataclasses, unittest

from judge import Commit, faults

# pg0 takes two rows, then pg1 is promoted and takes two.
SOUND = [Commit(1, "pg0", 1, 0.0, 0.1), Commit(2, "pg0", 1, 0.2, 0.3),
         Commit(3, "pg1", 2, 5.0, 5.1), Commit(4, "pg1", 2, 5.2, 5.3)]
# The COMMIT of row 9 was never answered.
ROWS = {"pg0": [1, 2, 3, 4, 9], "pg1": [1, 2, 3, 4, 9]}


class Judge(unittest.TestCase):
    def test_a_sound_history_has_no_fault(self) -> None:
        self.assertEqual(faults(SOUND, ROWS), [])

    def test_a_missing_row_is_found_on_a_primary_and_on_a_replica(self) -> None:
        for instance in ROWS:
            found = faults(SOUND, {**ROWS, instance: [1, 3, 4, 9]})
            self.assertIn(f"{instance} lost 1 acknowledged rows, the first is 2", found)

    def test_a_row_that_is_there_twice_is_found(self) -> None:
        found = faults(SOUND, {**ROWS, "pg1": [1, 2, 3, 3, 4, 9]})
        self.assertEqual(found, ["pg1 has 1 rows more than once, the first is 3"])

    def test_a_replica_with_a_row_of_its_own_is_found(self) -> None:
        self.assertEqual(faults(SOUND, {**ROWS, "pg0": [1, 2, 3, 4]}), ["the instances hold different rows"])

    def test_a_former_primary_that_goes_on_is_found(self) -> None:
        late = dataclasses.replace(SOUND[1], sent=5.15, acknowledged=5.4)
        found = faults([SOUND[0], late, *SOUND[2:]], ROWS)
        self.assertEqual(found, ["pg0 took row 2 on timeline 1 when pg1 had taken writes on timeline 2"])

    def test_two_instances_on_one_timeline_are_found(self) -> None:
        found = faults([*SOUND[:2], *(dataclasses.replace(commit, timeline=1) for commit in SOUND[2:])], ROWS)
        self.assertEqual(found, ["pg0 and pg1 took writes on the same timeline 1"])


if __name__ == "__main__":
    unittest.main()
