//! Whether the operator who reads the printed commands can use the data folder.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The folder's owner, as `sudo -u` takes it, if the operator logs in as another user. Only the owner can enter it.
pub fn other_owner(folder: &Path) -> Option<String> {
    // The image has one user and no sudo, and Kubernetes leaves a volume's root to user 0.
    if std::env::var_os("KODIAK_CONTAINER").is_some_and(|value| value == "1") {
        return None;
    }
    let owner = std::fs::metadata(folder).ok()?.uid();
    let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    describe(owner, sudo_caller().unwrap_or_else(|| rustix::process::geteuid().as_raw()), &passwd)
}

/// The user who ran this program through sudo. A shell from `sudo -i` has the variables too, with another command.
fn sudo_caller() -> Option<u32> {
    let (command, own) = (std::env::var("SUDO_COMMAND").ok()?, std::env::args_os().next()?);
    let is_own = |word: &str| Path::new(word).file_name() == Path::new(&own).file_name();
    command.split(' ').any(is_own).then(|| std::env::var("SUDO_UID").ok()?.parse().ok())?
}

fn describe(owner: u32, operator: u32, passwd: &str) -> Option<String> {
    let mut entries = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let entry = entries.find(|fields| fields.len() == 7 && fields[2].parse() == Ok(owner));
    let is_system_user =
        entry.as_ref().is_some_and(|fields| fields[6].ends_with("/nologin") || fields[6].ends_with("/false"));
    (owner != operator || is_system_user)
        .then(|| entry.map_or_else(|| format!("\\#{owner}"), |fields| fields[0].to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_system_user_is_never_the_operators_account() {
        let passwd =
            "ann:x:1000:1000::/home/ann:/bin/bash\nkodiak:x:104:110::/var/lib/kodiak:/usr/sbin/nologin";
        assert_eq!(describe(1000, 1000, passwd), None);
        assert_eq!(describe(1000, 1001, passwd).unwrap(), "ann");
        assert_eq!(describe(104, 104, passwd).unwrap(), "kodiak");
        assert_eq!(describe(7, 1000, passwd).unwrap(), r"\#7");
    }
}
