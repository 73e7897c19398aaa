<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>food</short>
  <description>The default ports of the key-value store food: replication, peer requests and clients. Open them between the cluster's nodes.</description>
  <port protocol="tcp" port="9999-10001"/>
</service>
