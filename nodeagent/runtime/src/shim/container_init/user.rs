//! Resolves the user and the groups of a process with the container's passwd and group files.

use super::InitError;
use crate::shim::bundle::ProcessSpec;

/// Resolved user, groups and home directory of a process.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExecUser {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub home: String,
}

/// Fields of a line of the passwd or the group file.
type Entry<'a> = Vec<&'a str>;

/// Index of the user id in a passwd entry, and of the group id in a group entry.
const ID_FIELD: usize = 2;
/// Index of the primary group in a passwd entry.
const PRIMARY_GROUP_FIELD: usize = 3;
/// Index of the home directory in a passwd entry.
const HOME_FIELD: usize = 5;
/// Index of the comma-separated members in a group entry.
const MEMBERS_FIELD: usize = 3;

/// Resolves the user and groups of the pod or the image.
///
/// # Errors
/// If a name is unknown, an id is invalid, or the user is root despite `runAsNonRoot`.
pub fn resolve(process: &ProcessSpec, passwd: &str, group: &str) -> Result<ExecUser, InitError> {
    let (name, group_name) = process
        .image_user
        .split_once(':')
        .unwrap_or((&process.image_user, ""));

    // A numeric user needs no entry in the passwd file, but a named user does.
    let numeric_uid = match process.uid {
        Some(uid) => Some(uid),
        None if name.is_empty() => Some(0),
        None => name.parse().ok(),
    };
    let (uid, account) = match numeric_uid {
        Some(uid) => (
            uid,
            entries(passwd).find(|entry| number(entry, ID_FIELD) == Some(uid)),
        ),
        None => {
            let (uid, account) =
                by_name(passwd, name).ok_or_else(|| InitError::UnknownUser(name.to_owned()))?;
            (uid, Some(account))
        }
    };
    if uid == 0 && process.non_root {
        return Err(InitError::Root(name.to_owned()));
    }

    let gid = match process.gid {
        Some(gid) => gid,
        None if process.uid.is_none() && !group_name.is_empty() => group_id(group, group_name)?,
        None => account
            .as_ref()
            .and_then(|account| number(account, PRIMARY_GROUP_FIELD))
            .unwrap_or(0),
    };
    // To setresuid(2), -1 means to stay root.
    if uid == u32::MAX || gid == u32::MAX {
        return Err(InitError::InvalidId);
    }

    let mut groups = process
        .group_names
        .iter()
        .map(|name| group_id(group, name))
        .collect::<Result<Vec<_>, _>>()?;
    groups.extend(process.groups.iter().chain([&gid]));
    if !process.strict_groups
        && let Some(account) = &account
        && let Some(login) = account.first()
    {
        for entry in entries(group) {
            if let Some(members) = entry.get(MEMBERS_FIELD)
                && members.split(',').any(|member| member == *login)
                && let Some(id) = number(&entry, ID_FIELD)
            {
                groups.push(id);
            }
        }
    }
    groups.sort_unstable();
    groups.dedup();

    let home = account
        .and_then(|account| account.get(HOME_FIELD).copied())
        .filter(|home| !home.is_empty());
    Ok(ExecUser {
        uid,
        gid,
        groups,
        home: home.unwrap_or("/").to_owned(),
    })
}

/// Returns the id of a group that is given by number or by name.
fn group_id(table: &str, name: &str) -> Result<u32, InitError> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    match by_name(table, name) {
        Some((id, _)) => Ok(id),
        None => Err(InitError::UnknownGroup(name.to_owned())),
    }
}

fn entries(table: &str) -> impl Iterator<Item = Entry<'_>> {
    table.lines().map(|line| line.split(':').collect())
}

fn number(entry: &[&str], field: usize) -> Option<u32> {
    entry.get(field)?.parse().ok()
}

/// Returns the id and the entry of a user or a group.
fn by_name<'a>(table: &'a str, name: &str) -> Option<(u32, Entry<'a>)> {
    let entry = entries(table).find(|entry| entry.first() == Some(&name))?;
    Some((number(&entry, ID_FIELD)?, entry))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nweb:x:101:102:web:/srv:/bin/sh\n\
                          toor:x:0:7::/toor:/bin/sh\nminus:x:4294967295:1::/:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nweb:x:102:\nlogs:x:104:web,other\naudio:x:29:\n";

    #[track_caller]
    fn check(process: ProcessSpec, uid: u32, gid: u32, groups: &[u32], home: &str) {
        let expected = ExecUser {
            uid,
            gid,
            groups: groups.to_vec(),
            home: home.to_owned(),
        };
        assert_eq!(resolve(&process, PASSWD, GROUP).unwrap(), expected);
    }

    fn image(user: &str) -> ProcessSpec {
        ProcessSpec {
            image_user: user.to_owned(),
            ..ProcessSpec::default()
        }
    }

    #[test]
    fn user_is_resolved_from_passwd_and_group() {
        check(image(""), 0, 0, &[0], "/root");
        check(image("web"), 101, 102, &[102, 104], "/srv");
        check(image("web:logs"), 101, 104, &[104], "/srv");
        check(image("101"), 101, 102, &[102, 104], "/srv");
        check(image("7:8"), 7, 8, &[8], "/");
        check(image("toor"), 0, 7, &[7], "/toor");
        check(
            ProcessSpec {
                uid: Some(101),
                ..image("nobody:nogroup")
            },
            101,
            102,
            &[102, 104],
            "/srv",
        );
        check(
            ProcessSpec {
                uid: Some(5),
                gid: Some(6),
                groups: vec![9, 6],
                ..image("")
            },
            5,
            6,
            &[6, 9],
            "/",
        );
        check(
            ProcessSpec {
                strict_groups: true,
                groups: vec![9],
                ..image("web")
            },
            101,
            102,
            &[9, 102],
            "/srv",
        );
        let group_names = vec!["audio".to_owned(), "5".to_owned()];
        check(
            ProcessSpec {
                group_names,
                non_root: true,
                ..image("web")
            },
            101,
            102,
            &[5, 29, 102, 104],
            "/srv",
        );
    }

    #[test]
    fn unknown_names_and_hidden_root_users_are_rejected() {
        for (process, expected) in [
            (image("ghost"), "user ghost"),
            (image("web:ghosts"), "group ghosts"),
            (
                ProcessSpec {
                    group_names: vec!["ghosts".to_owned()],
                    ..image("web")
                },
                "group ghosts",
            ),
            (
                ProcessSpec {
                    non_root: true,
                    ..image("toor")
                },
                "runAsNonRoot",
            ),
            (
                ProcessSpec {
                    non_root: true,
                    ..image("00")
                },
                "runAsNonRoot",
            ),
            (image("minus"), "4294967295"),
            (image("1:4294967295"), "4294967295"),
        ] {
            let error = resolve(&process, PASSWD, GROUP).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
