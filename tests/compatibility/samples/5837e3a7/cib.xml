<cib validate-with="pacemaker-3.7" admin_epoch="0" epoch="6" num_updates="0">
  <configuration>
    <crm_config>
      <cluster_property_set id="options">
        <nvpair id="action" name="stonith-action" value="off"/>
      </cluster_property_set>
      <cluster_property_set id="food-backup-records">
        <nvpair id="food-backup-records-food-backup-food-clone-n2" name="food-backup-food-clone-n2" value="clone=food-clone node=n2 made=1800000000 overdue_h=26 uploaded=1"/>
      </cluster_property_set>
    </crm_config>
    <nodes>
      <node id="1" uname="n1">
        <instance_attributes id="nodes-1">
          <nvpair id="nodes-1-food-drill" name="food-drill" value="passed off_s=12.5 reported_s=13.5 pause_s=14.5 delay_s=5.0 device_s=1.5 takeover_s=7.5 started=1800000000 promoted_ms=1800000015000 config=0644 lied=0"/>
        </instance_attributes>
      </node>
      <node id="2" uname="n2"/>
    </nodes>
    <resources>
      <primitive id="ipmi" class="stonith" type="fence_ipmilan">
        <instance_attributes id="ipmi-attributes">
          <nvpair id="ip" name="ip" value="192.0.2.1"/>
          <nvpair id="hosts" name="pcmk_host_list" value="n1 n2"/>
          <nvpair id="delay" name="pcmk_delay_base" value="n1:5s"/>
        </instance_attributes>
      </primitive>
      <clone id="food-clone">
        <meta_attributes id="food-meta">
          <nvpair id="promotable" name="promotable" value="true"/>
        </meta_attributes>
        <primitive id="food" class="ocf" provider="food" type="food">
          <instance_attributes id="food-attributes">
            <nvpair id="witness" name="witness" value="/etc/food/sample.witness"/>
            <nvpair id="takeover" name="takeover_ms" value="5000"/>
          </instance_attributes>
        </primitive>
        <meta_attributes id="food-clone-meta_attributes">
          <nvpair id="food-clone-meta_attributes-clone-state" name="clone-state" value="food-had-data"/>
        </meta_attributes>
      </clone>
      <primitive id="food-gate" class="stonith" type="fence_food_gate">
        <instance_attributes id="food-gate-instance_attributes">
          <nvpair id="food-gate-instance_attributes-bound_s" name="bound_s" value="17"/>
          <nvpair id="food-gate-instance_attributes-window_s" name="window_s" value="5"/>
          <nvpair id="food-gate-instance_attributes-long_wait_s" name="long_wait_s" value="300"/>
          <nvpair id="food-gate-instance_attributes-max_wait_s" name="max_wait_s" value="617"/>
          <nvpair id="food-gate-instance_attributes-resource" name="resource" value="food"/>
          <nvpair id="food-gate-instance_attributes-pcmk_host_check" name="pcmk_host_check" value="static-list"/>
          <nvpair id="food-gate-instance_attributes-pcmk_host_list" name="pcmk_host_list" value="n1 n2"/>
          <nvpair id="food-gate-instance_attributes-pcmk_action_limit" name="pcmk_action_limit" value="-1"/>
          <nvpair id="food-gate-instance_attributes-pcmk_off_retries" name="pcmk_off_retries" value="1"/>
          <nvpair id="food-gate-instance_attributes-pcmk_reboot_retries" name="pcmk_reboot_retries" value="1"/>
          <nvpair id="food-gate-instance_attributes-pcmk_off_timeout" name="pcmk_off_timeout" value="628s"/>
          <nvpair id="food-gate-instance_attributes-pcmk_reboot_timeout" name="pcmk_reboot_timeout" value="628s"/>
        </instance_attributes>
        <meta_attributes id="food-gate-meta_attributes">
          <nvpair id="food-gate-meta_attributes-priority" name="priority" value="0"/>
          <nvpair id="food-gate-meta_attributes-target-role" name="target-role" value="Started"/>
        </meta_attributes>
      </primitive>
    </resources>
    <fencing-topology>
      <fencing-level id="food-gate-level-n1-1" target="n1" index="1" devices="food-gate"/>
      <fencing-level id="level" target="n1" index="2" devices="ipmi"/>
      <fencing-level id="food-gate-level-n2-1" target="n2" index="1" devices="food-gate"/>
      <fencing-level id="food-gate-level-n2-2" target="n2" index="2" devices="ipmi"/>
    </fencing-topology>
    <constraints/>
  </configuration>
  <status/>
</cib>
