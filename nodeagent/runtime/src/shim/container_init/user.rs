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

/// Resolves the user and groups of the pod or the image.
pub fn resolve(process: &ProcessSpec, passwd: &str, group: &str) -> Result<ExecUser, InitError> {
    let (name, group_name) = process
        .image_user
        .split_once(':')
        .unwrap_or((&process.image_user, ""));
    let (uid, account) = match process
        .uid
        .or(name.is_empty().then_some(0))
        .or(name.parse().ok())
    {
        Some(uid) => (
            uid,
            entries(passwd).find(|entry| number(entry, 2) == Some(uid)),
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
    let group_id = |name: &str| {
        let id = name.parse().ok().or_else(|| Some(by_name(group, name)?.0));
        id.ok_or_else(|| InitError::UnknownGroup(name.to_owned()))
    };
    let gid = match process.gid {
        Some(gid) => gid,
        None if process.uid.is_none() && !group_name.is_empty() => group_id(group_name)?,
        None => account
            .as_ref()
            .and_then(|account| number(account, 3))
            .unwrap_or(0),
    };
    // To setresuid(2), -1 means to stay root.
    if uid == u32::MAX || gid == u32::MAX {
        return Err(InitError::InvalidId);
    }
    let mut groups = process
        .group_names
        .iter()
        .map(|name| group_id(name))
        .collect::<Result<Vec<_>, _>>()?;
    groups.extend(process.groups.iter().chain([&gid]));
    if let Some(login) = account
        .as_ref()
        .and_then(|account| account.first())
        .filter(|_| !process.strict_groups)
    {
        let is_member = |entry: &Entry<'_>| {
            entry
                .get(3)
                .is_some_and(|all| all.split(',').any(|it| it == *login))
        };
        groups.extend(
            entries(group)
                .filter(is_member)
                .filter_map(|entry| number(&entry, 2)),
        );
    }
    groups.sort_unstable();
    groups.dedup();
    let home = account
        .and_then(|account| account.get(5).copied())
        .filter(|home| !home.is_empty());
    Ok(ExecUser {
        uid,
        gid,
        groups,
        home: home.unwrap_or("/").to_owned(),
    })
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
    Some((number(&entry, 2)?, entry))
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
