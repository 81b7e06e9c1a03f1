//! Adding, changing and deleting users and roles.

use landbridge_kvstore_server::grpc::proto::{authpb, etcdserverpb as pb};

use super::{Transcript, User, compare};

#[tokio::test]
async fn users_and_roles_change_as_in_etcd() {
    compare(include_str!("management.txt"), async |anonymous| {
        let mut lines = Transcript::default();
        before_authentication_is_enabled(&mut lines, &anonymous).await;
        let root = anonymous.log_in("root", "secret").await;
        as_root(&mut lines, &root).await;
        as_other_users(&mut lines, &anonymous, &root).await;
        lines
    })
    .await;
}

async fn status(lines: &mut Transcript, user: &User) {
    lines.note("status", user.auth_status().await, |status| {
        (status.enabled, status.auth_revision)
    });
}

async fn change_password(
    lines: &mut Transcript,
    user: &User,
    name: &str,
    password: &str,
    hashed_password: &str,
) {
    let request = pb::AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        hashed_password: hashed_password.into(),
    };
    let answer = user
        .auth()
        .user_change_password(user.request(request))
        .await;
    lines.done(&format!("change password of {name:?}"), answer);
}

async fn revoke_role(lines: &mut Transcript, user: &User, name: &str, role: &str) {
    let request = pb::AuthUserRevokeRoleRequest {
        name: name.into(),
        role: role.into(),
    };
    let answer = user.auth().user_revoke_role(user.request(request)).await;
    lines.done(&format!("revoke {role:?} from {name:?}"), answer);
}

async fn delete_user(lines: &mut Transcript, user: &User, name: &str) {
    let answer = user
        .auth()
        .user_delete(user.request(pb::AuthUserDeleteRequest { name: name.into() }))
        .await;
    lines.done(&format!("delete user {name:?}"), answer);
}

async fn delete_role(lines: &mut Transcript, user: &User, role: &str) {
    let answer = user
        .auth()
        .role_delete(user.request(pb::AuthRoleDeleteRequest { role: role.into() }))
        .await;
    lines.done(&format!("delete role {role:?}"), answer);
}

async fn get_user(lines: &mut Transcript, user: &User, name: &str) {
    let answer = user
        .auth()
        .user_get(user.request(pb::AuthUserGetRequest { name: name.into() }))
        .await;
    lines.note(&format!("user {name:?}"), answer, |user| user.roles);
}

async fn get_role(lines: &mut Transcript, user: &User, role: &str) {
    let answer = user
        .auth()
        .role_get(user.request(pb::AuthRoleGetRequest { role: role.into() }))
        .await;
    let shown = |role: pb::AuthRoleGetResponse| -> Vec<_> {
        role.perm
            .into_iter()
            .map(|perm| (perm.perm_type, perm.key, perm.range_end))
            .collect()
    };
    lines.note(&format!("role {role:?}"), answer, shown);
}

async fn lists(lines: &mut Transcript, user: &User) {
    let users = user
        .auth()
        .user_list(user.request(pb::AuthUserListRequest {}))
        .await;
    lines.note("users", users, |list| list.users);
    let roles = user
        .auth()
        .role_list(user.request(pb::AuthRoleListRequest {}))
        .await;
    lines.note("roles", roles, |list| list.roles);
}

async fn before_authentication_is_enabled(lines: &mut Transcript, anonymous: &User) {
    status(lines, anonymous).await;
    lines.done(
        "authenticate",
        anonymous.authenticate("root", "secret").await,
    );
    lines.done("enable", anonymous.enable().await);
    let disable = anonymous
        .auth()
        .auth_disable(anonymous.request(pb::AuthDisableRequest {}))
        .await;
    lines.done("disable", disable);
    lines.done(
        "add user without a name",
        anonymous.user_add("", "secret").await,
    );
    lines.done("add user root", anonymous.user_add("root", "secret").await);
    lines.done(
        "add user root again",
        anonymous.user_add("root", "other").await,
    );
    lines.done(
        "add user with a long password",
        anonymous.user_add("long", &"x".repeat(73)).await,
    );
    lines.done("enable", anonymous.enable().await);
    lines.done(
        "grant root to root",
        anonymous.grant_role("root", "root").await,
    );
    lines.done(
        "grant root to root again",
        anonymous.grant_role("root", "root").await,
    );
    lines.done(
        "grant what is no role",
        anonymous.grant_role("root", "none").await,
    );
    lines.done(
        "grant to what is no user",
        anonymous.grant_role("none", "none").await,
    );
    lines.done("add role without a name", anonymous.role_add("").await);
    for role in ["b", "a", "b"] {
        lines.done(&format!("add role {role}"), anonymous.role_add(role).await);
    }
    for (kind, key, end) in [
        (0, "k", ""),
        (1, "k", "l"),
        (2, "k", "m"),
        (2, "k", ""),
        (0, "k", "l"),
        (0, "a", "\0"),
        (0, "", ""),
        (0, "", "\0"),
        (0, "b", "b"),
        (0, "b", "a"),
        (7, "z", ""),
    ] {
        lines.done(
            &format!("grant {kind} on {key:?} {end:?}"),
            anonymous.grant("a", kind, key, end).await,
        );
    }
    lines.done(
        "grant on what is no role",
        anonymous.grant("none", 0, "k", "").await,
    );
    let nothing = pb::AuthRoleGrantPermissionRequest {
        name: "a".into(),
        perm: None,
    };
    lines.done(
        "grant nothing",
        anonymous
            .auth()
            .role_grant_permission(anonymous.request(nothing))
            .await,
    );
    get_role(lines, anonymous, "a").await;
    for (role, key, end) in [
        ("a", "k", "l"),
        ("a", "k", "l"),
        ("a", "k", "x"),
        ("none", "k", "l"),
        ("a", "a", "\0"),
    ] {
        let request = pb::AuthRoleRevokePermissionRequest {
            role: role.into(),
            key: key.into(),
            range_end: end.into(),
        };
        let answer = anonymous
            .auth()
            .role_revoke_permission(anonymous.request(request))
            .await;
        lines.done(&format!("take {key:?} {end:?} from {role}"), answer);
    }
    for role in ["a", "b", "none", ""] {
        get_role(lines, anonymous, role).await;
    }
    let options = Some(authpb::UserAddOptions { no_password: true });
    let request = pb::AuthUserAddRequest {
        name: "cert".into(),
        password: "ignored".into(),
        options,
        ..Default::default()
    };
    lines.done(
        "add user without a password",
        anonymous.auth().user_add(anonymous.request(request)).await,
    );
    lines.done("grant b to cert", anonymous.grant_role("cert", "b").await);
    lines.done("grant a to cert", anonymous.grant_role("cert", "a").await);
    for name in ["cert", "root", "none", ""] {
        get_user(lines, anonymous, name).await;
    }
    lists(lines, anonymous).await;
    delete_role(lines, anonymous, "none").await;
    delete_role(lines, anonymous, "b").await;
    get_user(lines, anonymous, "cert").await;
    revoke_role(lines, anonymous, "cert", "b").await;
    revoke_role(lines, anonymous, "none", "b").await;
    change_password(lines, anonymous, "none", "other", "").await;
    change_password(lines, anonymous, "cert", "other", "").await;
    change_password(lines, anonymous, "cert", "", "no base64!").await;
    change_password(lines, anonymous, "root", "", "no base64!").await;
    status(lines, anonymous).await;
    lines.done("enable", anonymous.enable().await);
    for (name, password) in [
        ("root", "wrong"),
        ("none", "secret"),
        ("", ""),
        ("cert", "other"),
        ("root", ""),
        ("root", "secretx"),
    ] {
        let answer = anonymous.authenticate(name, password).await;
        lines.done(&format!("authenticate {name:?} by {password:?}"), answer);
    }
}

async fn as_root(lines: &mut Transcript, root: &User) {
    status(lines, root).await;
    lines.done("enable", root.enable().await);
    status(lines, root).await;
    lines.done("add role root", root.role_add("root").await);
    delete_user(lines, root, "root").await;
    delete_role(lines, root, "root").await;
    revoke_role(lines, root, "root", "root").await;
    delete_user(lines, root, "none").await;
    lines.done("add user other", root.user_add("other", "secret").await);
    change_password(lines, root, "other", "changed", "").await;
    lines.done(
        "authenticate other by the old",
        root.authenticate("other", "secret").await,
    );
    lines.note(
        "authenticate other",
        root.authenticate("other", "changed").await,
        |answer| answer.token.split('.').next().map(str::len),
    );
    change_password(lines, root, "other", "", "").await;
    lines.done(
        "authenticate other by nothing",
        root.authenticate("other", "").await,
    );
    status(lines, root).await;
}

async fn as_other_users(lines: &mut Transcript, anonymous: &User, root: &User) {
    root.add_user_with_role("ann", &[(0, "a", "")]).await;
    let ann = anonymous.log_in("ann", "secret").await;
    let stranger = User {
        token: Some("abcdefghijklmnop.1".into()),
        ..anonymous.clone()
    };
    let empty = User {
        token: Some(String::new()),
        ..anonymous.clone()
    };
    for (who, user) in [
        ("nobody", anonymous),
        ("ann", &ann),
        ("a stranger", &stranger),
        ("an empty token", &empty),
    ] {
        lines.0.extend(["-- ", who, "\n"]);
        lists(lines, user).await;
        for name in ["ann", "root", "none", ""] {
            get_user(lines, user, name).await;
        }
        for role in ["ann", "a", "none"] {
            get_role(lines, user, role).await;
        }
        lines.done("enable", user.enable().await);
        lines.done(
            "disable",
            user.auth()
                .auth_disable(user.request(pb::AuthDisableRequest {}))
                .await,
        );
        lines.done("add user", user.user_add("eve", "secret").await);
        lines.done("add role", user.role_add("eve").await);
        lines.done("grant", user.grant("ann", 2, "z", "").await);
        lines.done("grant role", user.grant_role("ann", "root").await);
        change_password(lines, user, "ann", "other", "").await;
        delete_user(lines, user, "other").await;
        delete_role(lines, user, "a").await;
        revoke_role(lines, user, "ann", "ann").await;
    }
    lines.0.push_str("-- ann, whom root deletes\n");
    delete_user(lines, root, "ann").await;
    get_user(lines, &ann, "ann").await;
    lines.0.push_str("-- off\n");
    lines.done(
        "disable",
        root.auth()
            .auth_disable(root.request(pb::AuthDisableRequest {}))
            .await,
    );
    status(lines, &stranger).await;
    delete_role(lines, anonymous, "root").await;
    get_user(lines, anonymous, "root").await;
    delete_user(lines, anonymous, "root").await;
    lines.done("enable", anonymous.enable().await);
    lists(lines, anonymous).await;
    status(lines, anonymous).await;
}
