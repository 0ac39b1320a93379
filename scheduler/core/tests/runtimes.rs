//! Scheduling on nodes with an external kubelet, and of pods with a runtime handler.

use crate::decisions::check;

#[test]
fn external_kubelet_gets_no_pod_that_needs_the_built_in_one() {
    check(
        r#"node a labels=orlop.dev/external-kubelet:true
           pod p image=nginx
           pod q image=cluster.local/default/web:1
           pod r annotations={"orlop.dev/container-options":"{}"}"#,
        "p -> a
         q: 0/1 nodes are available: 1 node(s) had an external kubelet, which lacks the images of the cluster.
         r: 0/1 nodes are available: 1 node(s) had an external kubelet, which lacks orlop.dev/container-options.",
    );
}

#[test]
fn pod_avoids_nodes_without_its_runtime_handler_if_another_may_have_it() {
    let first = r#"node a handlers=[{"name":"runc"}]"#;
    let pod = r#"pod p annotations={"orlop.dev/runtime-handler":"runsc"}"#;
    check(&format!("{first}\n {pod}"), "p -> a");
    check(&format!("{first}\n node b cpu=1\n {pod} cpu=1"), "p -> b");
    check(
        &format!("{first}\n node b cpu=1 handlers=[{{\"name\":\"runsc\"}}]\n {pod} cpu=2"),
        "p: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't have the runtime handler runsc.",
    );
}
