<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>food clients</short>
  <description>The default client port of the key-value store food. Open it for foodctl and food's Python clients on other machines.</description>
  <port protocol="tcp" port="10001"/>
</service>
