"""The fault check of a three-machine cloud. docs/design/failover-testing.md describes the method.

`machine` and `disk` simulate computers, and `cloud` installs Kodiak on three of them. `clients` and `volumes` record a
`history` while a `trial` injects `faults`. `checks` judges that history.
"""
