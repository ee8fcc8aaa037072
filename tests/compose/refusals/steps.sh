# What must not start.
set -eu

see "up without a required variable" outcome up
export PASSWORD=horse
see "up without an external volume" outcome up
see "a missing external volume is created" works has_volume "$CASE_ID-external"
