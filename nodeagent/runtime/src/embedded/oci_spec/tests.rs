//! Tests of command, environment, user and capabilities.

use cri::SecurityContext;

use super::*;

pub(in crate::embedded) fn config() -> ContainerConfig {
    ContainerConfig {
        name: "c".to_owned(),
        attempt: 0,
        image: String::new(),
        image_id: String::new(),
        command: Vec::new(),
        args: Vec::new(),
        working_dir: None,
        env: Vec::new(),
        mounts: Vec::new(),
        devices: Vec::new(),
        cdi_devices: Default::default(),
        log_path: PathBuf::new(),
        stdin: false,
        stdin_once: false,
        tty: false,
        target_container: None,
        resources: Default::default(),
        security: SecurityContext {
            run_as_user: None,
            run_as_group: None,
            run_as_non_root: false,
            supplemental_groups: Vec::new(),
            strict_groups: false,
            privileged: false,
            unmasked_proc: false,
            read_only_root: false,
            no_new_privileges: false,
            capabilities_add: Vec::new(),
            capabilities_drop: Vec::new(),
            seccomp: Default::default(),
            app_armor_unconfined: false,
        },
        process: Default::default(),
        labels: BTreeMap::new(),
    }
}

fn words<'a, T: From<&'a str>>(text: &'a str) -> Vec<T> {
    text.split_whitespace().map(T::from).collect()
}

#[test]
fn command_and_args_override_image() {
    let image = ImageConfig {
        entrypoint: words("/entry"),
        cmd: words("a b"),
        ..ImageConfig::default()
    };
    for (command, args, expected) in [
        ("", "", "/entry a b"),
        ("", "c", "/entry c"),
        ("/x", "", "/x"),
        ("/x", "c", "/x c"),
    ] {
        let config = ContainerConfig {
            command: words(command),
            args: words(args),
            ..config()
        };
        assert_eq!(
            process_spec(&config, &image, "").unwrap().args,
            words::<OsString>(expected),
            "{command:?} {args:?}"
        );
    }
    assert!(process_spec(&config(), &ImageConfig::default(), "").is_err());
}

#[test]
fn capabilities_add_and_drop() {
    let bits = |add: &str, drop: &str| {
        let mut config = config();
        config.security.capabilities_add = words(add);
        config.security.capabilities_drop = words(drop);
        capabilities(&config)
    };
    let bit = |name: &str| 1u64 << capability(name).unwrap();
    assert_eq!(bits("", "ALL").unwrap(), 0);
    assert_eq!(
        bits("NET_BIND_SERVICE", "ALL").unwrap(),
        bit("NET_BIND_SERVICE")
    );
    assert_eq!(
        bits("SYS_TIME", "").unwrap() & bit("SYS_TIME"),
        bit("SYS_TIME")
    );
    assert_eq!(bits("", "KILL").unwrap() & bit("KILL"), 0);
    assert_eq!(bits("ALL", "SYS_ADMIN").unwrap() & bit("SYS_ADMIN"), 0);
    assert_eq!(
        bits("", "").unwrap(),
        0xa004_25fb,
        "the 13 default capabilities"
    );
    assert!(bits("NO_SUCH", "").is_err());
    assert_eq!(bit("CHECKPOINT_RESTORE"), 1 << 40);
}

#[test]
fn run_as_non_root_rejects_root_and_named_users() {
    for (user, uid, allowed) in [
        ("", None, false),
        ("0", None, false),
        ("web", None, false),
        ("7:8", None, true),
        ("", Some(5), true),
    ] {
        let mut config = ContainerConfig {
            command: words("/x"),
            ..config()
        };
        config.security.run_as_non_root = true;
        config.security.run_as_user = uid;
        let image = ImageConfig {
            user: user.to_owned(),
            ..ImageConfig::default()
        };
        assert_eq!(
            process_spec(&config, &image, "").is_ok(),
            allowed,
            "{user:?} {uid:?}"
        );
    }
}

#[test]
fn pod_env_overrides_image_env() {
    let image = ImageConfig {
        env: words("A=1 PATH=/bin"),
        ..ImageConfig::default()
    };
    let env = vec![("B".to_owned(), "2".into()), ("A".to_owned(), "3".into())];
    let config = ContainerConfig {
        command: words("/x"),
        env,
        ..config()
    };
    assert_eq!(
        process_spec(&config, &image, "h").unwrap().env,
        words::<OsString>("PATH=/bin HOSTNAME=h A=3 B=2")
    );
}

#[test]
fn variable_with_zero_byte_is_named() {
    let config = ContainerConfig {
        env: vec![("KEY".to_owned(), "a\0b".into())],
        ..config()
    };
    assert!(
        environment(&config, &ImageConfig::default(), "")
            .unwrap_err()
            .to_string()
            .contains("KEY")
    );
}
