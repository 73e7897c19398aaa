<cib validate-with="pacemaker-3.7"><configuration>
<crm_config><cluster_property_set id="options">
<nvpair id="action" name="stonith-action" value="off" />
</cluster_property_set></crm_config>
<nodes><node id="1" uname="n1"><instance_attributes id="nodes-1"><nvpair id="food-drill" name="food-drill" value="passed off_s=12.5 reported_s=13.5 pause_s=14.5 delay_s=5.0 device_s=1.5 started=1800000000 promoted_ms=1800000015000 config=7543 lied=0" /></instance_attributes></node><node id="2" uname="n2"><instance_attributes id="nodes-2"><nvpair id="food-drill-started" name="food-drill-started" value="1800000600" /></instance_attributes></node></nodes>
<resources><primitive id="ipmi" class="stonith" type="fence_ipmilan"><instance_attributes id="ipmi-attributes">
<nvpair id="ip" name="ip" value="192.0.2.1" />
<nvpair id="hosts" name="pcmk_host_list" value="n1 n2" />
<nvpair id="delay" name="pcmk_delay_base" value="n1:5s" />
</instance_attributes></primitive></resources>
<fencing-topology><fencing-level id="level" target="n1" index="1" devices="ipmi" /></fencing-topology>
</configuration></cib>
