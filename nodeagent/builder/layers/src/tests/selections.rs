//! Tests of stacks, path resolution, selections and their checksums.

use super::*;

#[test]
#[ignore = "needs root"]
fn a_stack_shows_what_overlayfs_would() {
    let fixture = Fixture::new();
    let layers = [
        "a/, a/1=1, a/2=2, b/, b/c/, b/c/1=1, d/, d/1=1, e/, e/1=1, f=1",
        "a/ 700, a/1!, a/3=3, b/*, b/c/, d!, e->a, f/",
        "d/, d/2=2, f/, f/1=1",
    ]
    .map(|files| fixture.layer(files));
    assert_eq!(
        show(&layers),
        "a/ 700, a/2=2, a/3=3, b/, b/c/, d/, d/2=2, e->a, f/, f/1=1"
    );
    let tree = LayerStack::open(&layers).unwrap();
    for hidden in ["a/1", "b/c/1", "d/1", "e/1", "e/2"] {
        assert_eq!(tree.metadata(Path::new(hidden)).unwrap(), None, "{hidden}");
    }
}

#[test]
fn paths_do_not_leave_the_root() {
    let fixture = Fixture::new();
    let tree = stack(
        &fixture
            .layer("a/, a/b/, a/up->../../../etc, a/root->/, b->a/b, c->b/../x, loop->loop, p|"),
    );
    let resolved =
        |path: &str| resolve(&tree, Path::new(path)).map(|path| path.display().to_string());
    for (path, expected) in [
        ("a/up/passwd", "etc/passwd"),
        ("/a/root/b", "a/b"),
        ("../../b/..", ""),
        ("c", "a/x"),
    ] {
        assert_eq!(resolved(path).unwrap(), expected);
    }
    assert_eq!(
        resolved("loop/x").unwrap_err().to_string(),
        "\"/loop/x\": too many levels of symbolic links"
    );
    assert!(tree.open(Path::new("p")).is_err() && tree.open(Path::new("a/up/passwd")).is_err());
}

#[test]
#[ignore = "needs root"]
fn wildcards_excludes_and_parents() {
    let fixture = Fixture::new();
    let from = fixture.layer(
        "a.go=1, b.md=2, l->x, x/ 750, x/c.go=3, x/y/, x/y/d.go=4, x/y/e.md=5, z/, z/f.md=6",
    );
    let check = |path: &str, parents, excludes: &[&str], expected: &str| {
        let excludes = excludes.iter().map(|pattern| pattern.to_string()).collect();
        let source = Source {
            path: path.into(),
            wildcards: true,
            parents,
            excludes,
        };
        assert_eq!(
            outcome(fixture.copy(&from, &source, false, &to("/"), &[])),
            expected,
            "{path}"
        );
    };
    check("*.go", false, &[], "a.go=1");
    check("*/*.go", false, &[], "c.go=3");
    check("l/?", false, &[], "d.go=4, e.md=5");
    check("*.rs", false, &[], "");
    check("missing/*", false, &[], "\"/missing\": not found");
    check("../missing", false, &[], "\"/missing\": not found");
    check("x", false, &["**/*.md"], "c.go=3, y/, y/d.go=4");
    check(".", false, &["*", "!x/y/*.md"], "x/ 750, x/y/, x/y/e.md=5");
    check("*/*.go", true, &[], "x/ 750, x/c.go=3");
    check(
        "./**/*.go",
        true,
        &["a.go"],
        "x/ 750, x/c.go=3, x/y/, x/y/d.go=4",
    );
    check("x/./y", true, &[], "y/, y/d.go=4, y/e.md=5");
    check("x/missing", true, &[], "\"/x/missing\": not found");

    let source = Source {
        excludes: vec!["y/*.md".into()],
        ..Source::literal("l")
    };
    let selection = select(&stack(&from), &source, &budget()).unwrap();
    assert!(
        selection
            .files()
            .map(|(path, _)| path)
            .eq(["x/c.go", "x/y/d.go"].map(Path::new))
    );
}

#[test]
#[ignore = "needs root"]
fn checksums_depend_on_all_that_is_copied_except_times() {
    let fixture = Fixture::new();
    let checksum = |layer: &Path, with_owner| {
        let tree = stack(layer);
        select(&tree, &Source::literal("/"), &budget())
            .unwrap()
            .checksum(&tree, with_owner, &budget())
            .unwrap()
    };
    let variants = [
        "a=1", "a=2", "b=1", "a=1 600", "a=1 1:0", "a->1", "a->2", "a/", "a|", "a=1, b=1", "a=1",
        "a=1",
    ];
    let layers = variants.map(|files| fixture.layer(files));
    set_xattr(&layers[10].join("a"), "security.capability", &CAPABILITIES);
    fs::hard_link(layers[11].join("a"), layers[11].join("b")).unwrap();
    let distinct: std::collections::BTreeSet<_> =
        layers.iter().map(|layer| checksum(layer, true)).collect();
    assert_eq!(distinct.len(), layers.len());

    fs::File::open(layers[4].join("a"))
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();
    assert_eq!(checksum(&layers[0], false), checksum(&layers[4], false));
}

#[test]
#[ignore = "needs root"]
fn budgets_end_operations() {
    let fixture = Fixture::new();
    let layer = fixture.layer("a/, a/b/, a/b/c=1");
    let error = |budget: Budget| {
        pack(&layer, std::io::sink(), None, &budget)
            .unwrap_err()
            .to_string()
    };
    assert!(
        error(Budget {
            max_entries: 2,
            ..budget()
        })
        .contains("2 files and directories")
    );
    assert!(
        error(Budget {
            max_depth: 2,
            ..budget()
        })
        .contains("2 nested directories")
    );
    assert!(
        error(Budget {
            min_free_bytes: u64::MAX,
            ..budget()
        })
        .contains("too full")
    );
    assert_eq!(
        error(Budget {
            cancelled: std::sync::Arc::new(true.into()),
            ..budget()
        }),
        "cancelled"
    );

    fs::File::create(layer.join("sparse"))
        .unwrap()
        .set_len(1 << 40)
        .unwrap();
    assert!(error(budget()).contains("68719476736 bytes"));
    assert!(matches!(
        select(&stack(&layer), &Source::literal("."), &budget()),
        Err(LayerError::Limit { .. })
    ));
    let message = normalize(&layer, &[], None, &[], &budget())
        .unwrap_err()
        .to_string();
    assert!(
        message.starts_with("\"/sparse\": its 1099511627776 bytes exceed"),
        "{message}"
    );
    assert!((4096..1 << 20).contains(&disk_usage(&layer, &budget()).unwrap()));
}
