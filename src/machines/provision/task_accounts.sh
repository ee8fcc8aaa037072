# shellcheck shell=sh
# Removes the accounts that were generated for process services. Only the default installation has any.
remove_task_accounts() {
    [ "$1" = /var/lib/raptor ] || return 0
    accounts=$(sed -n 's/^\(raptor-task-[0-9a-f]*\):.*/\1/p' /etc/passwd)
    for account in $accounts; do
        userdel -f "$account"
        groupdel "$account"
    done
}
