# The package for RHEL 10 and derivatives, with the package names of CentOS Stream and EPEL. deploy/package --rpm builds it.
%global site /usr/lib/python3.12/site-packages

Name: food
Version: %{food_version}
Release: 1
Summary: Replicated key-value store for Pacemaker clusters
License: Apache-2.0
BuildArch: noarch
AutoReqProv: no
Requires(pre): python(abi) = 3.12
Requires: python(abi) = 3.12
Requires: python3-cryptography >= 38.0.4
Requires: python3-msgpack >= 1.0.3
Requires: python3-sortedcontainers >= 2.4.0
Requires: python3-zmq >= 24.0.1
Requires: systemd
Requires: util-linux
Recommends: python3-hpack
Recommends: python3-prometheus_client
Recommends: python3-uvloop
Recommends: python3-wsproto
# The package is also for witnesses and clients, which need no Pacemaker. dnf does not install what is only suggested.
Suggests: corosync
Suggests: pacemaker
Suggests: pacemaker-cli
Conflicts: pacemaker < 2.1

%description
Pacemaker runs food as a promotable clone with an instance on each node. Every
write is on the disks of a majority of the nodes before it is acknowledged, so
a failover loses nothing. Two nodes and a fence device are enough.

%install
mkdir -p %{buildroot}
cp -r tree/. %{buildroot}
# The wildcard matches the suffix that compression adds to man pages.
find %{buildroot}/usr/share ! -path '*/doc/*' -type f -printf '/usr/share/%%P*\n' >shared
echo '%%doc /usr/share/doc/food' >>shared

%pre -f debian/food.preinst

%post -f debian/food.postinst

%posttrans
systemd-sysusers food.conf
systemd-tmpfiles --create food.conf
/usr/bin/python3 -Es -m compileall -q %{site}/food

%preun -f debian/food.prerm

%postun -f debian/food.postrm
[ "$1" != 0 ] || rm -rf %{site}/food

%files -f shared
%license LICENSE
%config(noreplace) /etc/needrestart/conf.d/food.conf
%{site}/food
/usr/bin/food
/usr/bin/foodctl
/usr/lib/firewalld/services/food.xml
/usr/lib/firewalld/services/food-client.xml
/usr/lib/food
/usr/lib/ocf/resource.d/food
/usr/lib/systemd/system/food@.service
/usr/lib/systemd/system/food-backup.service
/usr/lib/systemd/system/food-backup.timer
/usr/lib/systemd/system/food-backup@.service
/usr/lib/systemd/system/food-backup@.timer
/usr/lib/systemd/system/food-witness.service
/usr/lib/systemd/system/pacemaker.service.d/food.conf
/usr/lib/sysusers.d/food.conf
/usr/lib/tmpfiles.d/food.conf
/usr/sbin/fence_food_gate
